openapi: 3.1.0
info:
  title: serfmp
  version: "1"
  summary: The members and services that an agent knows, at its `http_addr`.
  description: >-
    All routes are read-only and also answer HEAD. Later versions may add fields and kinds of events. The routes below
    `/v1` have the form of Consul's API and are listed in discovery.md.
servers:
  - url: http://127.0.0.1:8500
security:
  - {}
  - bearer: []
  - consulToken: []
paths:
  /members:
    get:
      operationId: listMembers
      summary: The members, sorted by name.
      parameters:
        - {name: name, in: query, description: An RE2 expression for the whole name., schema: {type: string}, example: web.*}
        - {name: status, in: query, description: An RE2 expression for the whole status., schema: {type: string}, example: alive}
        - $ref: "#/components/parameters/tag"
      responses:
        "200":
          description: The members that match all filters.
          content:
            application/json:
              schema:
                type: object
                required: [members]
                properties:
                  members: {type: array, items: {$ref: "#/components/schemas/Member"}}
        default: {$ref: "#/components/responses/Error"}
  /services:
    get:
      operationId: listInstances
      summary: The instances of all services, sorted by service and node.
      parameters:
        - $ref: "#/components/parameters/passing"
        - $ref: "#/components/parameters/near"
        - $ref: "#/components/parameters/tag"
      responses:
        "200": {$ref: "#/components/responses/Instances"}
        default: {$ref: "#/components/responses/Error"}
  /services/{name}:
    get:
      operationId: listInstancesOfService
      summary: The instances of one service, sorted by node. An unknown service has none.
      parameters:
        - {name: name, in: path, required: true, schema: {$ref: "#/components/schemas/ServiceName"}, example: web}
        - $ref: "#/components/parameters/passing"
        - $ref: "#/components/parameters/near"
        - $ref: "#/components/parameters/tag"
      responses:
        "200": {$ref: "#/components/responses/Instances"}
        default: {$ref: "#/components/responses/Error"}
  /prometheus:
    get:
      operationId: listTargets
      summary: Targets for `http_sd_configs` of Prometheus, one for each instance.
      parameters:
        - name: service
          in: query
          description: Only the instances of this service.
          schema: {$ref: "#/components/schemas/ServiceName"}
          example: web
        - $ref: "#/components/parameters/passing"
        - $ref: "#/components/parameters/tag"
      responses:
        "200":
          description: The targets, also those that are not passing.
          content:
            application/json:
              schema: {type: array, items: {$ref: "#/components/schemas/Target"}}
        default: {$ref: "#/components/responses/Error"}
  /events:
    get:
      operationId: followChanges
      summary: A snapshot, then each change of a member or an instance.
      responses:
        "200":
          description: >-
            Server-sent events. `x-events` has the schema of the data for each kind of event. Each connection begins
            with `snapshot`. A client that is 1 MiB behind is closed.
          content:
            text/event-stream:
              schema: {type: string}
              x-events:
                snapshot:
                  type: object
                  required: [node, members, services]
                  properties:
                    node: {type: string, description: Name of the agent that answers.}
                    members: {type: array, items: {$ref: "#/components/schemas/Member"}}
                    services: {type: array, items: {$ref: "#/components/schemas/Instance"}}
                member: {$ref: "#/components/schemas/Member"}
                member-removed:
                  type: object
                  required: [name]
                  properties:
                    name: {type: string}
                service: {$ref: "#/components/schemas/Instance"}
                service-removed:
                  type: object
                  required: [service, node]
                  properties:
                    service: {$ref: "#/components/schemas/ServiceName"}
                    node: {type: string}
        default: {$ref: "#/components/responses/Error"}
components:
  securitySchemes:
    bearer: {type: http, scheme: bearer, description: "The agent's `rpc_auth`, if it has one."}
    consulToken: {type: apiKey, in: header, name: X-Consul-Token, description: The same token.}
  parameters:
    passing:
      name: passing
      in: query
      description: Only passing instances. The value can be left out.
      schema: {type: boolean}
      example: true
    near:
      name: near
      in: query
      description: Sort by distance from the agent, and add `rtt`. The value can be left out.
      schema: {type: boolean}
      example: true
    tag:
      name: tag
      in: query
      description: "`KEY=EXPRESSION`: RE2 for the whole value of a member's tag. A missing tag counts as empty."
      schema: {type: array, items: {type: string}, maxItems: 8}
      example: [role=web]
  responses:
    Instances:
      description: The instances that match all filters.
      content:
        application/json:
          schema:
            type: object
            required: [services]
            properties:
              services: {type: array, items: {$ref: "#/components/schemas/Instance"}}
    Error:
      description: >-
        400 for an unknown or invalid option, 401 for a missing or wrong token, 403 for a foreign `Host`, and 503 before
        the first join or if all connections are taken.
      content:
        text/plain:
          schema: {type: string}
  schemas:
    ServiceName: {type: string, pattern: "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$"}
    State: {type: string, enum: [passing, failing, draining, unreachable]}
    Member:
      type: object
      required: [name, addr, port, tags, status, protocol]
      properties:
        name: {type: string}
        addr: {type: string, description: Address and port of its gossip.}
        port: {type: integer}
        tags: {type: object, additionalProperties: {type: string}}
        status: {type: string, enum: [alive, leaving, left, failed, none]}
        protocol:
          type: object
          required: [max, min, version]
          properties:
            max: {type: integer}
            min: {type: integer}
            version: {type: integer}
    Instance:
      type: object
      required: [service, node, address, port, state]
      properties:
        service: {$ref: "#/components/schemas/ServiceName"}
        node: {type: string}
        address: {type: string, description: IP address of the node.}
        port: {type: integer, minimum: 1, maximum: 65535}
        state: {$ref: "#/components/schemas/State"}
        rtt: {type: [number, "null"], description: "Estimated round trip in seconds, if known. Only with `near`."}
    Target:
      type: object
      required: [targets, labels]
      properties:
        targets: {type: array, items: {type: string}, minItems: 1, maxItems: 1}
        labels:
          type: object
          required: [__meta_serf_service, __meta_serf_node, __meta_serf_address, __meta_serf_state]
          properties:
            __meta_serf_service: {$ref: "#/components/schemas/ServiceName"}
            __meta_serf_node: {type: string}
            __meta_serf_address: {type: string}
            __meta_serf_state: {$ref: "#/components/schemas/State"}
          patternProperties:
            "^__meta_serf_tag_[A-Za-z0-9_]*$": {type: string}
