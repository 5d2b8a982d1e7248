"""Services as pure rules: no sockets, files, clock or random numbers.

The state of a service travels in this order:

1. `specs` parses the services of the local node and their checks, with `probe_specs` for TCP and HTTP.
2. `health` turns the results of checks into a state. `serfmp.events.checks` runs the checks in the first worker, and
   `responses` reads what HTTP servers send.
3. `announcing` derives the node's tags from the states. `serfmp.detector.serf.announced_tags` gossips them.
4. `instances` reads the tags of any member.
5. `last_lists` decides how sure the agent is, and which lost members it remembers. `serfmp.detector.serf.contact` gives
   it the facts, and publishes the result.
6. `answers` joins both into the answer for a service. `serfmp.io.discovery.catalog` serves it over DNS and HTTP, and
   `serfmp.io.rpc.service_commands` to the commands, the client and `serfmp.render`.

`texts` puts the results of checks and drains into words.
"""
