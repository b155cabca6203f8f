//! The state's size limits. They are constants, because replicas with different limits would
//! diverge.

use mete_model::Span;

/// Bytes of a framework's name, and of a node's.
pub const MAX_NAME_LEN: usize = 253;
/// Characters of a framework's name.
pub const MAX_FRAMEWORK_NAME_LEN: usize = 128;
/// Roles of one framework.
pub const ROLES_OF_A_FRAMEWORK: usize = 1_000;
/// Frameworks in total.
pub const FRAMEWORKS: usize = 100_000;
/// Roles in total.
pub const ROLES: usize = 100_000;
/// Masters in total, including joining and leaving ones.
pub const MASTERS: usize = 15;
/// Bytes of a master's address.
pub const MAX_ADDRESS_LEN: usize = 300;
/// Agents in total, including gone ones.
pub const AGENTS: usize = 200_000;
/// Devices of one agent.
pub const DEVICES_OF_AN_AGENT: usize = 4_096;
/// Bytes of the labels of one object, names and values together.
pub const LABEL_BYTES: usize = 16 * 1024;
/// Bytes of a spec: command, environment, labels and the rest together.
pub const SPEC_BYTES: usize = 1024 * 1024;
/// Bytes of a reason, actor or address.
pub const TEXT_BYTES: usize = 4 * 1024;
/// Bytes of a status message; longer ones are truncated.
pub const STATUS_BYTES: usize = 64 * 1024;
/// Statuses stored per run; older non-terminal ones are coalesced.
pub const STATUSES_OF_A_RUN: usize = 16;
/// The largest weight of a role in thousandths.
pub const LARGEST_WEIGHT_MILLI: u32 = 1_000_000_000;
/// Roles of one change.
pub const ROLES_OF_A_CHANGE: usize = 10_000;
/// Kinds for which one role has a guarantee, a reserve or a limit.
pub const KINDS_OF_A_ROLE: usize = 256;

/// Nodes that one role owns by name.
pub const NAMED_NODES: usize = 2_000;
/// The largest absolute tier of a role.
pub const LARGEST_TIER: u32 = 1_000;
/// Backfill reservations of one role.
pub const LARGEST_RESERVE_DEPTH: u32 = 1_000;
/// The longest span of a role: grace, minimum run time and the like.
pub const MAX_QUOTA_SPAN: Span = Span::minutes(30 * 24 * 60);

/// Claims of one framework.
pub const CLAIMS_OF_A_FRAMEWORK: usize = 10_000;
/// The same from [`crate::LARGE_QUEUE_LEVEL`] on. Each running job keeps its claim.
pub const LARGE_CLAIMS_OF_A_FRAMEWORK: usize = 100_000;
/// Tasks of one claim.
pub const TASKS_OF_A_CLAIM: u32 = 100_000;
/// Classes of devices in one shape.
pub const CLASSES_OF_A_SHAPE: usize = 64;
/// Tasks of one launch.
pub const TASKS_OF_A_LAUNCH: usize = 10_000;
/// Runs of one kill, items of one acknowledgement, statuses of one record.
pub const ITEMS_OF_A_CALL: usize = 10_000;
/// Runs of one framework that are live, or over and not acknowledged.
pub const RUNS_OF_A_FRAMEWORK: usize = 2_000_000;

/// Calls of one framework whose answers it has not confirmed.
pub const UNANSWERED_CALLS: u64 = 1_024;
/// Items of the verdicts kept for those calls.
pub const UNANSWERED_ITEMS: usize = 100_000;

/// Bytes of a store key.
pub const STORE_KEY_BYTES: usize = 512;
/// Bytes of a store value.
pub const STORE_VALUE_BYTES: usize = 256 * 1024;
/// Bytes of one store write, keys and values together.
pub const STORE_WRITE_BYTES: usize = 512 * 1024;
/// Bytes of one framework's store.
pub const STORE_BYTES: u64 = 64 << 20;
/// Bytes of all stores.
pub const STORE_BYTES_IN_ALL: u64 = 512 << 20;
/// Bytes of one framework's store from [`crate::LARGE_QUEUE_LEVEL`] on.
pub const LARGE_STORE_BYTES: u64 = 512 << 20;
/// Bytes of all stores from that level on.
pub const LARGE_STORE_BYTES_IN_ALL: u64 = 1 << 30;

/// Running tasks that one command of a teardown kills.
pub const TEARDOWN_BATCH: usize = 5_000;
/// Full records of ended runs, per framework.
pub const HISTORY_OF_A_FRAMEWORK: usize = 1_000;
/// Full records of ended runs, in total.
pub const HISTORY_IN_ALL: usize = 100_000;
/// How long an ended run's full record is retained.
pub const HISTORY_AGE: Span = Span::days(7);
/// Ended runs whose ids are kept after their full records are dropped.
pub const ENDED_IN_ALL: usize = 200_000;
/// How long an ended run's id is retained to refuse a second launch, unless [`ENDED_IN_ALL`] others
/// end first.
pub const ENDED_AGE: Span = Span::days(14);
/// Torn-down frameworks and gone agents kept, each.
pub const TOMBSTONES: usize = 100_000;
/// How long torn-down frameworks and gone agents are kept.
pub const TOMBSTONE_AGE: Span = Span::days(14);
/// A failover timeout above this means never.
pub const NEVER: Span = Span::days(3_653);
/// Reclaim tickets that are open at a time.
pub const TICKETS: usize = 10_000;
/// Closed tickets kept in history.
pub const TICKETS_IN_HISTORY: usize = 1_000;
/// Total victims of those tickets.
pub const VICTIMS_IN_HISTORY: usize = 100_000;
/// Retained changes of the role tree, counted once per changed role.
pub const ROLE_EDITS: usize = 1_000;
/// The total number of amounts in those changes.
pub const KINDS_IN_EDITS: usize = 50_000;
/// How long a ticket holds freed capacity for its claim.
pub const EARMARK: Span = Span::seconds(30);
/// The longest time from SIGTERM to SIGKILL when a run is evicted.
pub const EVICTION_GRACE: Span = Span::seconds(10);
/// The maximum number of commands from one call of `State::due`.
pub const DUE_AT_ONCE: usize = 1_000;

/// After a restore, incarnations jump to a later multiple of this.
pub const RESTORE_INCARNATIONS: u64 = 1_000_000;

/// Members and tokens of a secure cluster.
pub const ACCESS_RECORDS: usize = 400_000;

/// Usage records, each for one user, role, partition and QOS in one hour or day.
pub const USAGE_BUCKETS: usize = 200_000;
/// How long usage is kept until an admin sets it.
pub const DEFAULT_USAGE_RETENTION: Span = Span::days(400);
/// The longest retention of usage.
pub const USAGE_RETENTION_DAYS: u64 = 3_653;
/// Changes of the site policy that the history keeps.
pub const POLICY_EDITS: usize = 100;
/// Changed rules that the history keeps of each.
pub const POLICY_CHANGES: usize = 1_000;
/// Pairs of a user and a role whose recent usage is kept, besides those with live runs.
pub const USER_METERS: usize = 20_000;
