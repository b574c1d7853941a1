CREATE SCHEMA IF NOT EXISTS "persistence";

-- One row. A release of the library can use the schema if it knows a version from compatible to version.
CREATE TABLE "persistence".schema_version (
    only_row   boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    version    integer NOT NULL,
    compatible integer NOT NULL
);
INSERT INTO "persistence".schema_version (version, compatible) VALUES (1, 1);

-- How far each sink has applied each input partition. Only the member that knows token can move the position.
-- topic_partitions is the partition count when the row was created, so higher partitions were added later.
CREATE TABLE "persistence".positions (
    sink             text    NOT NULL,
    topic            text    NOT NULL,
    partition        integer NOT NULL,
    next_offset      bigint  NOT NULL CHECK (next_offset >= 0),
    leader_epoch     integer NOT NULL DEFAULT -1,
    topic_id         text    NOT NULL DEFAULT '',
    topic_partitions integer,
    consumer_group   text    NOT NULL,
    token            text    NOT NULL DEFAULT '',
    PRIMARY KEY (sink, topic, partition)
) WITH (fillfactor = 20);

-- The records to publish. headers alternates between names and values. A row with an error is set aside.
-- One without a topic holds the ID of a published row that the database has lost.
CREATE TABLE "persistence".outbox (
    id          uuid        PRIMARY KEY DEFAULT gen_random_uuid(),
    seq         bigint      GENERATED ALWAYS AS IDENTITY,
    topic       text        NOT NULL,
    partition   integer     NOT NULL DEFAULT 0,
    key         bytea,
    value       bytea,
    headers     bytea[]     CHECK (cardinality(headers) % 2 = 0),
    timestamp   timestamptz CHECK (isfinite(timestamp)),
    enqueued_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    error       text,
    CONSTRAINT outbox_topic_check CHECK (topic <> '' OR error IS NOT DISTINCT FROM 'lost')
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000);
CREATE INDEX outbox_waiting ON "persistence".outbox (seq) WHERE error IS NULL;

-- One row. The rows of all batches up to batch are published and deleted.
CREATE TABLE "persistence".relay (
    only_row    boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    id          uuid    NOT NULL DEFAULT gen_random_uuid(),
    publisher   text    NOT NULL DEFAULT '',
    batch       bigint  NOT NULL DEFAULT 0 CHECK (batch >= 0),
    accept_lost bigint  NOT NULL DEFAULT 0
);
INSERT INTO "persistence".relay DEFAULT VALUES;
