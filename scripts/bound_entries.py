"""The limits of the program, for `scripts/bounds.py`. To add a limit, add one `Bound` to `BOUNDS`.

`memory` is for the worst case: an attacker chooses the content. Numbers in it are estimates of the size of one item,
with Python's overhead.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Bound(NamedTuple):
    """A limit, and what happens beyond it."""

    constant: str
    """`module:NAME` below `serfmp`, or `module:Class.field` for the default of a configuration field."""
    process: str
    """One of `PROCESSES`."""
    limits: str
    """What is limited. If it begins with "Bytes", the value is shown in KiB or MiB."""
    beyond: str
    """What happens beyond the limit."""
    counter: str = ""
    """Name of the metric that counts it."""
    memory: str = ""
    """Largest memory in bytes: a product of numbers, constants and `it`, the value of this constant. Empty: less than
    0.1 MiB, or part of another limit."""


PROCESSES: Final = (
    "every process",
    "supervisor",
    "gossip",
    "detector",
    "rpc",
    "worker",
    "logger",
    "mdns",
)
"""The memory of "every process" is added to that of each other one."""

BOUNDS: Final = (
    # --- every process ------------------------------------------------------------------------------------------------
    Bound(
        "process.control:BACKLOG_LIMIT",
        "every process",
        "Bytes queued for the supervisor, and in the supervisor for each process",
        "the connection is closed, and the process is restarted",
        memory="it",
    ),
    Bound(
        "process.control:OFFER_LIMIT",
        "every process",
        "Bytes queued for a process, above which it gets no reports",
        "metrics and events for monitors wait for the next report",
    ),
    Bound(
        "process.reports:MESSAGE_LIMIT",
        "every process",
        "Events for monitors between two reports",
        "the newest are dropped",
        "serfmp.watching.happenings_lost",
        "it * 4096",
    ),
    Bound(
        "process.metrics:NAME_LIMIT",
        "every process",
        "Names of metrics of each kind",
        "values of further names are counted under one name",
        "serfmp.metrics.refused",
        "it * 3 * 2048",
    ),
    Bound(
        "process.child:PENDING_REQUESTS",
        "every process",
        "Unanswered requests to the supervisor",
        "the oldest is forgotten",
    ),
    Bound(
        "agent.child_process:LOG_BUFFER",
        "every process",
        "Bytes of log lines queued for the supervisor; half of it for lines below the agent's level",
        "lines are dropped",
        "serfmp.log.dropped.process",
        "it",
    ),
    Bound(
        "process.log:KIND_LIMIT",
        "every process",
        "Kinds of log lines about strangers, such as a peer with another key, that are counted",
        "the counts of all are forgotten",
    ),
    Bound("process.log:LINE_LIMIT", "every process", "Characters of a log line", "the line is cut and says so"),
    Bound(
        "process.packing:KEPT_BUFFER",
        "every process",
        "Bytes of the buffer that is reused for messages",
        "a larger buffer is freed after use",
        memory="it",
    ),
    # --- supervisor ---------------------------------------------------------------------------------------------------
    Bound(
        "process.log:RING_LINES",
        "supervisor",
        "Log lines kept for new monitors; rpc keeps as many",
        "the oldest is forgotten",
        memory="it * process.log:LINE_LIMIT",
    ),
    Bound(
        "agent.logs.log_feed:FEED_BUFFER",
        "supervisor",
        "Bytes of log lines in the kernel, for rpc and for the log file each",
        "they are queued in the supervisor",
        memory="it * 2",
    ),
    Bound(
        "agent.logs.log_feed:QUEUE_LIMIT",
        "supervisor",
        "Log lines queued for rpc, and for the log file",
        "the oldest is dropped",
        "serfmp.log.dropped.rpc",
        "it * 2 * process.log:LINE_LIMIT",
    ),
    Bound(
        "agent.logs.terminal:QUEUE_LIMIT",
        "supervisor",
        "Bytes queued for standard output",
        "lines are dropped; the log says how many",
        "serfmp.log.dropped.stdout",
        "it",
    ),
    Bound(
        "agent.logs.terminal:HELD_LIMIT",
        "supervisor",
        "Log lines held back until the agent has started",
        "the oldest is dropped",
        memory="it * 512",
    ),
    Bound(
        "agent.report_relay:QUEUE_LIMIT",
        "supervisor",
        "Reports queued for rpc",
        "the oldest is dropped",
        "serfmp.watching.reports_lost",
        "it * process.reports:MESSAGE_LIMIT * 1024",
    ),
    Bound(
        "agent.service_manager:QUEUE_LIMIT",
        "supervisor",
        "Messages queued for the service manager",
        "the oldest is dropped",
    ),
    Bound(
        "agent.restart_policy:RESTART_BUDGET",
        "supervisor",
        "Restarts of a process in a row, each right after its start",
        "without gossip or detector, the agent exits with code 70; others are restarted at longer intervals",
    ),
    Bound(
        "config.text_files:FILE_SIZE_LIMIT",
        "supervisor",
        "Bytes of a configuration file, keyring, tags file or template",
        "the file is rejected",
        memory="it * 4",
    ),
    Bound("model.handler_specs:HANDLERS_LIMIT", "supervisor", "Handlers", "the start or the reload fails"),
    Bound("model.handler_specs:HANDLERS_SIZE_LIMIT", "supervisor", "Bytes of all handlers as JSON", "the same"),
    Bound("config.json_text:WARNINGS_LIMIT", "supervisor", "Warnings about repeated keys in a file", "no further ones"),
    Bound("config.certificates:FILE_LIMIT", "supervisor", "Bytes of a certificate or key file", "the file is rejected"),
    # --- gossip -------------------------------------------------------------------------------------------------------
    Bound(
        "io.gossip.detector_feed:WINDOW_FRAMES",
        "gossip",
        "Frames sent to the detector and not yet handled",
        "gossip stops reading UDP; the kernel's buffer fills and then drops packets",
    ),
    Bound("io.gossip.detector_feed:WINDOW_BYTES", "gossip", "Bytes of these frames", "the same"),
    Bound(
        "agent.sockets:UDP_RECEIVE_BUFFER",
        "gossip",
        "Bytes of UDP packets in the kernel, if the host allows so many",
        "the kernel drops packets",
        memory="it",
    ),
    Bound(
        "io.gossip.gossip_stream:HELD_LIMIT",
        "gossip",
        "Bytes of all streams, of packets that are being decompressed, and of frames for the detector",
        "the slowest stream is closed",
        "serfmp.tcp.memory_full",
        "it",
    ),
    Bound(
        "io.gossip.process:PENDING_LIMIT",
        "gossip",
        "Packets that are being decompressed in several steps",
        "the packet is dropped",
        "serfmp.udp.decompress_overflow",
    ),
    Bound(
        "wire.packet:MAX_DECOMPRESSED",
        "gossip",
        "Bytes of a decompressed packet",
        "the packet is dropped",
        "serfmp.udp.bad_packets",
    ),
    Bound("wire.packet:MAX_OPENED", "gossip", "Messages of a packet", "the further ones are dropped; logged"),
    Bound(
        "wire.packet:MAX_DEPTH",
        "gossip",
        "Nested layers of a packet",
        "the packet is dropped",
        "serfmp.udp.bad_packets",
    ),
    Bound(
        "io.gossip.streams:INBOUND_LIMIT",
        "gossip",
        "Inbound TCP connections",
        "the slowest incomplete one is closed; if all wait for the detector, the new one",
        "serfmp.tcp.displaced",
    ),
    Bound(
        "io.gossip.streams:DETECTOR_LIMIT",
        "gossip",
        "Bytes of messages of streams that the detector has not answered",
        "further ones wait",
    ),
    Bound("wire.stream:MAX_MESSAGE", "gossip", "Bytes of the message of a stream", "the connection is closed"),
    Bound("wire.stream:MAX_FRAME", "gossip", "Bytes of an encrypted stream", "the connection is closed"),
    Bound(
        "io.gossip.process:NAMES_LIMIT",
        "gossip",
        "Names queued for the resolver",
        "the join of this name fails with an error",
    ),
    Bound(
        "io.gossip.process:RECENT_BYTES",
        "gossip",
        "Bytes of recent user events; copies of them are dropped",
        "copies of older ones are sent to the detector",
        memory="it * 4",
    ),
    Bound(
        "io.gossip.refusals:CACHED_SOURCES",
        "gossip",
        "Addresses whose result for `allowed_networks` is cached",
        "the least recently used is forgotten",
        memory="it * 256",
    ),
    # --- detector -----------------------------------------------------------------------------------------------------
    Bound(
        "model.core_config:CoreConfig.node_limit",
        "detector",
        "Members, with those that have failed or left",
        "new members are refused, unless one that never answered a probe can make room",
        "serfmp.node.refused",
        "it * 7168",
    ),
    Bound(
        "model.core_config:CoreConfig.stranger_limit",
        "detector",
        "Members that have never answered a probe of this agent, without a gossip key",
        "new members must answer a ping first",
        "serfmp.node.refused",
    ),
    Bound(
        "detector.swim.probe:URGENT_LIMIT",
        "detector",
        "Members that wait for a probe in addition to the regular ones",
        "further ones wait for their turn",
    ),
    Bound(
        "model.core_config:CoreConfig.event_buffer",
        "detector",
        "Lamport times whose user events are remembered",
        "older events are refused",
        "serfmp.event.old",
    ),
    Bound(
        "detector.serf.clock:RING_BYTES",
        "detector",
        "Bytes of these events, and of the remembered queries",
        "the oldest Lamport times are forgotten",
        "serfmp.event.forgotten",
        "it * 2",
    ),
    Bound(
        "model.core_config:CoreConfig.slot_limit",
        "detector",
        "Events, or queries, with the same Lamport time",
        "new ones are refused",
        "serfmp.event.refused",
    ),
    Bound(
        "model.core_config:CoreConfig.query_buffer",
        "detector",
        "Lamport times whose queries are remembered",
        "older queries are refused",
        "serfmp.query.old",
    ),
    Bound(
        "model.core_config:CoreConfig.query_limit",
        "detector",
        "Running queries of this agent's clients",
        "new ones fail with an error",
        "serfmp.query.limit",
        "it * 8192",
    ),
    Bound(
        "model.core_config:CoreConfig.open_query_limit",
        "detector",
        "Received queries that can still be answered",
        "the oldest is forgotten",
        "serfmp.query.forgotten",
        "it * 2048",
    ),
    Bound(
        "model.core_config:CoreConfig.outbox_limit",
        "detector",
        "Events that rpc or a worker has not acknowledged",
        "the oldest is dropped for this process",
        "serfmp.outbox.dropped",
        "it * model.core_config:USER_EVENT_SIZE_CAP",
    ),
    Bound(
        "model.core_config:CoreConfig.queue_depth_limit",
        "detector",
        "Messages in each of the three broadcast queues",
        "the one sent most often is dropped",
        "serfmp.queue.dropped.Event",
        "it * 3 * 1400",
    ),
    Bound(
        "model.core_config:CoreConfig.gossip_budget",
        "detector",
        "Bytes per second of gossip beyond one packet to each target",
        "messages stay queued; logged once a minute",
        "serfmp.gossip.budget",
    ),
    Bound(
        "model.core_config:CoreConfig.intent_limit",
        "detector",
        "Join and leave messages about unknown members",
        "the oldest is forgotten",
        "serfmp.intent.forgotten",
        "it * 1024",
    ),
    Bound(
        "model.core_config:CoreConfig.relay_rate",
        "detector",
        "Query responses relayed for others per second",
        "further ones are dropped",
        "serfmp.query.relay_refused",
    ),
    Bound(
        "detector.swim.probe_responses:RELAY_LIMIT",
        "detector",
        "Probes in flight for other members",
        "the request is refused",
        "serfmp.relay.refused",
        "it * 1024",
    ),
    Bound(
        "detector.swim.push_pull:INBOUND_LIMIT",
        "detector",
        "Inbound push/pulls at once",
        "the connection is closed",
        "serfmp.push_pull.refused",
        "io.gossip.streams:DETECTOR_LIMIT * 2",
    ),
    Bound("wire.msgpack_raw:MAX_STRING", "detector", "Bytes of a string in Serf's state", "it is not merged; logged"),
    Bound(
        "detector.swim.push_pull:MAX_VERSIONS",
        "detector",
        "Combinations of protocol versions in a push/pull",
        "the exchange fails with an error",
    ),
    Bound(
        "detector.swim.suspicions:STREAM_LIMIT",
        "detector",
        "Open streams with which a final check opens another one",
        "the suspect is pinged by UDP only",
    ),
    Bound(
        "detector.swim.verification:VERIFICATION_LIMIT",
        "detector",
        "Members that are pinged because others report another address or incarnation",
        "further reports are ignored",
        "serfmp.claim.refused",
    ),
    Bound(
        "detector.serf.conflicts:DELAYED_VOTES",
        "detector",
        "Votes in name conflicts that wait until the member is probed",
        "further votes are sent at once",
    ),
    Bound(
        "detector.serf.conflicts:PINGED_VOTERS",
        "detector",
        "Voters in a name conflict that are pinged because they never answered a probe",
        "further ones count only if a probe finds them in time",
    ),
    Bound(
        "detector.swim.evidence:NODES",
        "detector",
        "Members whose history `serfmp why` shows",
        "the oldest is forgotten",
        memory="it * detector.swim.evidence:PER_NODE * 512",
    ),
    Bound(
        "detector.swim.context:LOG_LIMIT_KEYS",
        "detector",
        "Repeated log lines that are suppressed",
        "all are logged again",
    ),
    Bound(
        "detector.hub:EVENT_WINDOW",
        "detector",
        "Unacknowledged events sent to a consumer",
        "the next ones stay in the outbox",
        memory="it * 2 * model.core_config:USER_EVENT_SIZE_CAP",
    ),
    Bound(
        "detector.gossip_channel:WAITING_LIMIT",
        "detector",
        "Streams and names queued while gossip restarts",
        "the oldest is dropped",
        "serfmp.bus.gossip_dropped",
    ),
    Bound(
        "detector.serf.coalescing:USER_EVENTS_LIMIT",
        "detector",
        "User events that are being collected",
        "superseded ones are removed; if more than half are left, all are delivered at once",
        "serfmp.coalesce.early",
        "it * model.core_config:USER_EVENT_SIZE_CAP",
    ),
    Bound(
        "detector.serf.coalescing:MEMBERS_LIMIT",
        "detector",
        "Members whose events are being collected",
        "all are delivered at once",
        "serfmp.coalesce.early",
        "it * 2048",
    ),
    Bound(
        "detector.serf.coalescing:EVENT_BYTES",
        "detector",
        "Bytes of names and tags in a member event",
        "the remaining members follow in further events",
    ),
    Bound(
        "detector.serf.query_filters:EXPRESSIONS",
        "detector",
        "Regular expressions of query filters that are cached",
        "the least recently used is freed",
        memory="it * detector.serf.query_filters:EXPRESSION_MEMORY",
    ),
    Bound(
        "detector.serf.reaping:SEEDS",
        "detector",
        "Addresses of lost members that are tried again",
        "the oldest is forgotten",
        "serfmp.seeds.forgotten",
    ),
    Bound(
        "process.background:WAITING_LIMIT",
        "detector",
        "Changes queued for the keyring and tags files",
        "new ones fail with an error",
    ),
    Bound("detector.serf.cluster_keys:WAITING", "detector", "Queued changes of keys", "new ones fail with an error"),
    Bound("detector.serf.local_tags:WAITING", "detector", "Queued changes of tags", "new ones fail with an error"),
    Bound("detector.snapshot:LARGEST", "detector", "Bytes of a snapshot file that is read", "the rest is ignored"),
    Bound(
        "detector.snapshot:EARLY_LIMIT",
        "detector",
        "Changes that wait until the snapshot can be read",
        "members that were forgotten stay in it",
    ),
    Bound(
        "process.table:BANK_SIZE",
        "detector",
        "Bytes of each of the journal's two banks (shared memory)",
        "the detector exits and is restarted",
        memory="it * 2",
    ),
    # --- rpc ----------------------------------------------------------------------------------------------------------
    Bound(
        "model.core_config:CoreConfig.node_limit",
        "rpc",
        "Members in rpc's copy of the member table",
        "the detector refuses new members",
        "serfmp.node.refused",
        "it * 4096",
    ),
    Bound(
        "io.rpc.server:CLIENT_LIMIT",
        "rpc",
        "Clients",
        "the idlest one is closed, first without authentication; if none is idle, the new one",
        "serfmp.rpc.refused.crowd",
    ),
    Bound(
        "io.rpc.server:REQUEST_MEMORY",
        "rpc",
        "Bytes of the requests of all clients",
        "the client with the largest requests is closed",
        "serfmp.rpc.refused.memory",
        "it",
    ),
    Bound(
        "io.rpc.client_connection:PREAUTH_VALUE_LIMIT",
        "rpc",
        "Bytes of a request before authentication",
        "the connection is closed",
    ),
    Bound("io.rpc.commands:STREAM_LIMIT", "rpc", "Event streams of a client", "the next one fails with an error"),
    Bound(
        "io.rpc.request_reader:VALUE_LIMIT",
        "rpc",
        "Bytes of a request",
        "the connection is closed",
    ),
    Bound(
        "io.rpc.client_connection:OUT_LIMIT",
        "rpc",
        "Bytes of answers that a client has not read",
        "its next request is not executed",
        memory="it * io.rpc.server:CLIENT_LIMIT",
    ),
    Bound(
        "io.rpc.client_connection:STREAM_ROOM",
        "rpc",
        "Bytes of output of a client, above which no events are added",
        "events stay queued",
    ),
    Bound(
        "io.rpc.subscriptions:QUEUE_LIMIT",
        "rpc",
        "Events queued for a stream; all streams share the encoded events",
        "new events are dropped; logged",
        memory="it * 8 * io.rpc.server:CLIENT_LIMIT",
    ),
    Bound(
        "io.rpc.subscriptions:MONITOR_LIMIT",
        "rpc",
        "Log lines queued for a monitor; all monitors share the encoded lines",
        "new lines are dropped; the log and the monitor say how many",
        "serfmp.log.dropped.monitor",
        "it * 8 * io.rpc.server:CLIENT_LIMIT",
    ),
    Bound(
        "io.rpc.client_queries:ANSWERABLE",
        "rpc",
        "Received queries that a client can answer",
        "the oldest is forgotten",
    ),
    Bound(
        "io.rpc.tls_handshakes:HANDSHAKE_LIMIT",
        "rpc",
        "TLS handshakes at once",
        "the client that has sent least is disconnected",
        "serfmp.rpc.tls_refused.crowd",
        "it * 65536",
    ),
    Bound(
        "process.detector_channel:PENDING_LIMIT",
        "rpc",
        "Requests that the detector has not answered",
        "new requests fail with an error",
        memory="it * 1024",
    ),
    Bound(
        "io.monitor.monitor_state:HISTORY_BYTES",
        "rpc",
        "Bytes of recent events in a monitor's snapshot",
        "the oldest are forgotten",
        memory="it * 2",
    ),
    Bound(
        "io.monitor.monitor_bus:EVENTS_HWM",
        "rpc",
        "Messages queued for a monitor of the bus",
        "further ones are dropped for this monitor, which sees the gap",
        memory="it * 512 * io.monitor.public_socket:CONNECTION_LIMIT",
    ),
    Bound(
        "io.monitor.monitor_bus:SNAPSHOT_HWM",
        "rpc",
        "Snapshots queued for a monitor; monitors share them",
        "further ones are dropped",
        "serfmp.monitors.snapshots_dropped",
    ),
    Bound(
        "io.monitor.public_socket:CONNECTION_LIMIT",
        "rpc",
        "Monitors connected to each socket of the bus",
        "all are disconnected for a second",
        "serfmp.monitors.overruns",
    ),
    Bound(
        "io.monitor.monitor_bus:SUBSCRIPTION_LIMIT",
        "rpc",
        "Different subscriptions of all monitors",
        "all are disconnected for a second",
        "serfmp.monitors.overruns",
        "it * io.monitor.public_socket:REQUEST_LIMIT",
    ),
    Bound(
        "io.monitor.metrics_store:STORE_LIMIT",
        "rpc",
        "Names of metrics of each kind, of all processes",
        "values of further names are counted under one name",
        "serfmp.metrics.refused",
        "it * 3 * 4096",
    ),
    Bound(
        "io.monitor.metrics_http:CLIENT_LIMIT",
        "rpc",
        "Connections to the metrics server",
        "new connections are closed",
        "serfmp.http.refused",
    ),
    Bound(
        "io.monitor.metrics_http:HEAD_LIMIT",
        "rpc",
        "Bytes of a request to the metrics server",
        "the connection is closed",
        "serfmp.http.refused",
    ),
    Bound(
        "io.monitor.metric_sinks:BUFFER_LIMIT",
        "rpc",
        "Bytes queued for statsite",
        "lines are dropped",
        "serfmp.statsite.lost",
        "it",
    ),
    # --- worker -------------------------------------------------------------------------------------------------------
    Bound(
        "events.lanes:SLOTS",
        "worker",
        "Running scripts",
        "the others stay queued",
        memory="it * events.worker:INPUT_LIMIT",
    ),
    Bound(
        "events.lanes:QUEUED_BYTES_LIMIT",
        "worker",
        "Bytes of all queued invocations",
        "the oldest of the longest queue is dropped; logged",
        "serfmp.events.dropped",
        "it * 2",
    ),
    Bound(
        "model.run_policy:QUEUE_LIMIT",
        "worker",
        "Queued invocations of a handler, unless it has a `queue.limit`",
        "its `queue.policy` applies: by default the oldest is dropped",
        "serfmp.events.dropped",
    ),
    Bound(
        "events.worker:INPUT_LIMIT",
        "worker",
        "Bytes of input of an invocation",
        "the event is not handled; logged",
        "serfmp.events.too_large",
    ),
    Bound(
        "events.environment_file:FILE_LIMIT",
        "worker",
        "Bytes of an `env_file`",
        "the run fails",
        memory="it * events.lanes:SLOTS",
    ),
    Bound("events.environment_file:WARNINGS_LIMIT", "worker", "Warnings about an `env_file`", "the others are counted"),
    Bound(
        "events.results:ROWS_SIZE_LIMIT",
        "worker",
        "Bytes of the answer to `serfmp handlers`",
        "only the last result and the beginning of commands are shown",
    ),
    Bound("events.worker:TABLE_ROWS", "worker", "Handlers that monitors see", "the others are left out"),
    Bound(
        "events.results:HANDLERS",
        "worker",
        "Handlers whose last runs `serfmp handlers` shows",
        "the oldest is forgotten",
        memory="it * events.results:RESULTS * 1024",
    ),
    Bound(
        "events.worker:LAST_EVENTS",
        "worker",
        "Handlers whose last event is kept for `serfmp handlers run`",
        "the oldest event is forgotten",
        memory="it * events.worker:LAST_EVENT_MEMBERS * 1024",
    ),
    Bound(
        "events.query_answers:REPORTS",
        "worker",
        "Failures of queries that other handlers may still answer",
        "the oldest is not reported",
        memory="it * 1024",
    ),
    Bound(
        "model.run_policy:OUTPUT_LIMIT",
        "worker",
        "Bytes of output kept of a script, unless its handler has an `output` limit",
        "the last bytes are kept; logged",
        memory="it * events.lanes:SLOTS",
    ),
    Bound(
        "process.table:BANK_SIZE",
        "worker",
        "Bytes of each of the ledger's two banks (shared memory)",
        "above three quarters, the oldest run of the longest queue is dropped",
        "serfmp.events.dropped",
        "it * 2",
    ),
    # --- logger -------------------------------------------------------------------------------------------------------
    Bound(
        "agent.logs.logger:QUEUE_CHARACTERS",
        "logger",
        "Characters of log lines queued for the log file; as many for syslog",
        "lines are dropped; the file says how many",
        "serfmp.log.dropped.disk",
        "it",
    ),
    # --- mdns ---------------------------------------------------------------------------------------------------------
    Bound("io.mdns:ADDRESS_LIMIT", "mdns", "Addresses found by mDNS", "others are ignored until some fall silent"),
)

HARMLESS: Final = {
    "Work done in one loop iteration": """
        detector.process:MERGE_BUDGET io.gossip.process:DRAIN_BYTES
        agent.logs.terminal:BATCH_BYTES detector.serf.reaping:AT_ONCE detector.serf.reaping:REAPED_AT_ONCE
        detector.swim.push_pull:ENCODED_AT_ONCE io.rpc.client_connection:_BUFFERS""",
    "Ranges of fields and settings": """
        config.build:NUMBER_LIMIT config.json_text:DIGITS_LIMIT
        agent.supervisor:EXIT_RESTART_BUDGET process.endpoints:RECONNECT_LIMIT_MS
        model.core_config:SERF_PROTOCOL_MAX
        model.core_config:CoreConfig.query_response_size_limit model.core_config:CoreConfig.query_size_limit
        model.core_config:CoreConfig.user_event_size_limit model.core_config:CoreConfig.queue_depth_warning
        detector.serf.sent_queries:RELAY_FACTOR_MAX detector.serf.cluster_keys:ROOM_PER_KEY
        detector.swim.join:PORT_LIMIT detector.swim.membership:INCARNATION_LIMIT detector.swim.broadcast_queue:NO_LIMIT
        events.scripts:NICE_MAX events.spawn:OOM_SCORE_MAX model.handler_specs:CONCURRENCY_MAX
        model.handler_specs:NICE_MAX model.handler_specs:OUTPUT_MAX model.handler_specs:QUEUE_MAX
        model.handler_specs:RETRIES_MAX
        wire.coordinate:_MAX_DIMENSIONS wire.lzw:MAX_WIDTH wire.messages:META_MAX wire.messages:NAME_MAX
        wire.messages:MESSAGE_MAX
        wire.msgpack_raw:LTIME_MAX wire.snapshot:CLOCK_MAX detector.swim.local_node:LARGEST_STEP""",
    "Parts of a packet or stream whose size is limited": """
        wire.msgpack_raw:MAX_ARRAY wire.msgpack_raw:MAX_ODD_FIELDS wire.packet:MAX_PARTS wire.push_pull:MAX_NODES
        wire.push_pull:MAX_USER wire.serf_state:MAX_EVENT wire.serf_state:MAX_EVENTS wire.serf_state:MAX_MEMBERS
        wire.serf_state:MAX_SLOTS wire.stream:MAX_MAP wire.stream:MAX_FIELDS wire.stream:MAX_SHORT_MEMBERS
        wire.stream:MAX_USER_MESSAGE detector.serf.layer:GOSSIP_LIMIT""",
    "Buffers and caches below 1 MiB": """
        process.log:LINE_BYTES agent.sockets:BACKLOG detector.host_monitor:WINDOW
        detector.records:_TAGS_CACHED io.monitor.public_socket:REQUEST_LIMIT
        wire.address:_CACHED
        wire.lzw:_ENTRY_BYTES io.rpc.penalties:SOURCE_LIMIT
        io.rpc.request_reader:_SPARE_BUFFER io.rpc.request_reader:_SPARE_LIMIT""",
    "Messages in sockets between processes, which the limits on their content bound": """
        process.endpoints:CHANNEL_HWM process.endpoints:MESSAGE_LIMIT process.endpoints:PACKET_HWM""",
}
"""Constants that look like limits of memory and are none, by the reason."""
