CREATE TABLE schema_version (version BIGINT NOT NULL);

CREATE TABLE queues (
    queue BIGINT PRIMARY KEY,
    framework TEXT NOT NULL,
    writes BIGINT NOT NULL,
    archived_until_ms BIGINT NOT NULL,
    longest_ms BIGINT NOT NULL
);

CREATE TABLE jobs (
    queue BIGINT NOT NULL,
    number BIGINT NOT NULL,
    name TEXT NOT NULL,
    full_name TEXT NOT NULL,
    user_name TEXT NOT NULL,
    role TEXT NOT NULL,
    partition_name TEXT NOT NULL,
    qos TEXT NOT NULL,
    state TEXT NOT NULL,
    exit_code BIGINT NOT NULL,
    elements BIGINT NOT NULL,
    submitted_ms BIGINT NOT NULL,
    started_ms BIGINT NOT NULL,
    ended_ms BIGINT NOT NULL,
    record BYTEA NOT NULL,
    PRIMARY KEY (queue, number)
);
CREATE INDEX jobs_by_user ON jobs (queue, user_name, number);
CREATE INDEX jobs_by_end ON jobs (queue, ended_ms, submitted_ms, number);
CREATE INDEX jobs_by_user_and_end ON jobs (queue, user_name, ended_ms, submitted_ms, number);

CREATE TABLE element_details (
    queue BIGINT NOT NULL,
    number BIGINT NOT NULL,
    first_position BIGINT NOT NULL,
    first_attempt BIGINT NOT NULL,
    record BYTEA NOT NULL,
    PRIMARY KEY (queue, number, first_position, first_attempt)
);

CREATE TABLE gaps (
    queue BIGINT NOT NULL,
    from_ms BIGINT NOT NULL,
    until_ms BIGINT NOT NULL
);

INSERT INTO schema_version VALUES (1);
