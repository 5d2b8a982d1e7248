"""The limits that an operator can meet in ordinary use, from which `scripts/manual/bounds.py` writes their page."""

from __future__ import annotations

from typing import Final

TOPICS: Final = {
    "Members and gossip": """
        model.core_config:CoreConfig.node_limit model.core_config:CoreConfig.stranger_limit
        model.core_config:CoreConfig.gossip_budget model.core_config:CoreConfig.queue_depth_limit
        model.core_config:CoreConfig.query_limit""",
    "Configuration": """
        config.text_files:FILE_SIZE_LIMIT config.certificates:FILE_LIMIT config.tokens:FILE_LIMIT
        events.executors.environment_file:FILE_LIMIT""",
    "Handlers": """
        config.handlers:HANDLERS_LIMIT config.handlers:HANDLERS_SIZE_LIMIT
        agent.python_modules:MODULES_LIMIT agent.python_modules:CODE_LIMIT
        events.handlers.lanes:SLOTS model.run_policy:QUEUE_LIMIT events.handlers.lanes:QUEUED_BYTES_LIMIT
        events.handlers.dispatcher:INPUT_LIMIT model.run_policy:OUTPUT_LIMIT
        events.handlers.history:ROWS_SIZE_LIMIT events.handler_commands:LAST_EVENTS""",
    "Services": """
        model.services.records:INSTANCES_LIMIT model.services.records:RECORD_LIMIT
        services.detector.exchange:RECORDS_LIMIT model.services.registry_rules:CHECKS_LIMIT
        model.services.probe_specs:HEADERS_LIMIT services.worker.probe:RESPONSE_LIMIT
        services.detector.drains:REASON_LIMIT""",
    "Key-value store": """
        values.limits:KEY_LIMIT values.limits:VALUE_LIMIT values.limits:KEYS_LIMIT values.limits:MAP_LIMIT
        values.value_map:TOMBSTONES_LIMIT values.detector.writes:WRITE_RATE values.detector.writes:QUEUED_LIMIT
        values.detector.confirmations:WAITS_LIMIT""",
    "Rollouts": """
        rollout.messages:TARGETS_LIMIT rollout.messages:UNTAGGED_LIMIT rollout.messages:PAYLOAD_LIMIT
        rollout.messages:OUTPUT_LIMIT rollout.messages:ENTRIES_LIMIT""",
    "DNS and HTTP": """
        discovery.dns.server:CLIENT_LIMIT discovery.http.api:CLIENT_LIMIT discovery.http.api:IDLE_TIME
        io.http_connection:HEAD_LIMIT discovery.http.api:BODY_LIMIT io.http_connection:BEHIND_LIMIT""",
    "RPC": """
        io.rpc.server:CLIENT_LIMIT io.rpc.server:WAITING_LIMIT text.request_limits:ENTRIES_LIMIT
        io.rpc.request_reader:VALUE_LIMIT io.rpc.commands:STREAM_LIMIT
        io.rpc.subscriptions:QUEUE_LIMIT io.rpc.subscriptions:WATCH_LIMIT""",
    "Log and metrics": """
        process.log:LINE_LIMIT agent.logs.terminal:QUEUE_LIMIT process.metrics:NAME_LIMIT
        io.monitor.metrics_outlets:SERVICE_LIMIT""",
}
"""The constants of each section of the page, in the order of its rows."""
