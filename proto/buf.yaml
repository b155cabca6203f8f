# The rules of the API, checked by `cargo xtask ci --only api`. No part of the build: that needs no
# protoc and no buf.
version: v2
lint:
  use:
    - STANDARD
    - COMMENT_ENUM
    - COMMENT_MESSAGE
    - COMMENT_RPC
    - COMMENT_SERVICE
  ignore_only:
    # A stream carries events, chunks or both sides of a talk, and is named after what it carries.
    RPC_REQUEST_STANDARD_NAME:
      - mete/agent/v1/agent.proto
      - mete/framework/v1/framework.proto
      - mete/internal/v1/peer.proto
    RPC_RESPONSE_STANDARD_NAME:
      - mete/agent/v1/agent.proto
      - mete/events/v1/events.proto
      - mete/framework/v1/framework.proto
      - mete/internal/v1/peer.proto
      - mete/node/v1/groups.proto
      - mete/node/v1/node.proto
    # What comes from a command beside a task and from the task itself is the same, and so are bytes.
    RPC_REQUEST_RESPONSE_UNIQUE:
      - mete/node/v1/groups.proto
      - mete/node/v1/node.proto
    # Nobody else speaks them: each is the stored form of the command or record that it is named after.
    COMMENT_ENUM:
      - mete/internal
    COMMENT_MESSAGE:
      - mete/internal
    COMMENT_SERVICE:
      - mete/internal
# Checked against the last release; see docs/internals/compatibility.md.
breaking:
  # Everything that a program in another language can notice. It holds for what only masters and
  # agents read too: a log that was written must be read for ever.
  use:
    - FILE
    - FIELD_WIRE_COMPATIBLE_TYPE
  ignore_only:
    # `JobSpec.script` is a string in 0.2.1, and has an upgrade step. Delete this with the next release.
    FIELD_SAME_TYPE:
      - mete/batch/v1/batch.proto
