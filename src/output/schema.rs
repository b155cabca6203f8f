//! The JSON Schema of all command output, generated from a compact table.
//!
//! `mete help schema` prints it, and `docs/schema/mete.cli.v1.json` is a checked copy. Fields are
//! only ever added. An end-to-end test validates every command's output against it.

use serde_json::{Map, Value, json};

use kinds::KINDS;

mod kinds;

/// Name of the schema, as every envelope carries it.
pub const NAME: &str = "mete.cli/v1";

/// Objects by name. Each field is `name:type`: `text`, `int`, `number`, `bool`, `time` (RFC 3339),
/// `map` (texts by name), `counts` (numbers by name), `by_role` (`counts` by role), or another
/// object of this list. A `[]` behind it makes a list, `?` says that it may be null. `@name` takes
/// the fields of another object, `...` at the end says that there may be more than are listed.
const OBJECTS: &[(&str, &str)] = &[
    ("share", "id:text class:text milli:int"),
    (
        "resources",
        "cpu_milli:int memory_bytes:int disk_bytes:int cores:text devices:share[] counted:counts \
         local:local[]",
    ),
    ("local", "node:int page_bytes:int? amount:int"),
    ("pages", "size_bytes:int count:int"),
    ("layout", "whole_cores:bool align:text? spread:text?"),
    ("want", "class:text count:int milli:int"),
    (
        "shape",
        "cpu_milli:int memory_bytes:int disk_bytes:int cores:int devices:want[] counted:counts \
         pages:pages[] layout:layout",
    ),
    ("device", "id:text class:text healthy:bool attributes:map"),
    ("usage", "cpu_ms:int? memory_peak_bytes:int? wall_ms:int?"),
    (
        "node",
        "name:text agent_id:text state:text state_since:time? total:resources granted:resources \
         offered:resources tasks:int labels:map topology_epoch:int boot_id:text? version:text? \
         node_address:text? fake:bool admitted:time? enforcement:map devices:device[] \
         overcommitted:resources deactivation:deactivation?",
    ),
    (
        "deactivation",
        "since:time? until:time? actor:text reason:text",
    ),
    ("node_activity", "name:text deactivated:bool dry_run:bool"),
    ("node_in_full", "@node runs:task[]"),
    ("node_removed", "name:text runs_lost:int dry_run:bool"),
    ("node_captured", "name:text files:int bytes:int"),
    (
        "node_topology",
        "name:text memory_bytes:int free_memory_bytes:int cores:core[] nodes:numa_node[] \
         hugepages:page_pool[] devices:placed_device[] owners:cpu_owner[] granted:text shared:text \
         isolated:text reserved:text offline:text disks:block_device[]",
    ),
    (
        "block_device",
        "name:text size_bytes:int rotational:bool numa:int?",
    ),
    (
        "core",
        "cpus:text socket:int die:int core:int cache:int numa:int? kind:text isolated:bool",
    ),
    (
        "numa_node",
        "numa:int memory_bytes:int offered_bytes:int free_bytes:int distances:int[]",
    ),
    ("page_pool", "numa:int size_bytes:int total:int free:int"),
    ("placed_device", "id:text class:text numa:int[] state:text"),
    ("cpu_owner", "task:text cpus:text"),
    (
        "node_fit",
        "name:text fits:bool fits_when_empty:bool cpu_milli:int cores:text numa:int[] \
         memory_bytes:int memory:numa_memory[] hugepages:numa_pages[] devices:share[] \
         reason:shortage?",
    ),
    ("numa_memory", "numa:int bytes:int"),
    ("numa_pages", "numa:int size_bytes:int count:int"),
    (
        "shortage",
        "code:text detail:text kind:text want:int have:int",
    ),
    (
        "node_drained",
        "name:text drains:bool tasks:int within_ms:int dry_run:bool",
    ),
    (
        "ticket",
        "name:text id:text cause:text phase:text framework:text? claim:text? role:text? \
         opened:time? deadline:time? ended:time? places:ticket_place[] reason:text? answers:text[] \
         launched:int",
    ),
    (
        "ticket_place",
        "node:text slots:int need:resources freed:resources victims:ticket_victim[]",
    ),
    (
        "ticket_victim",
        "framework:text task:text? end:text role:text?",
    ),
    ("ticket_cancelled", "name:text id:text dry_run:bool"),
    (
        "framework",
        "name:text id:text principal:text? incarnation:int state:text state_since:time? \
         roles:text[] suppressed_roles:text[] plain_offers:bool failover_timeout_ms:int labels:map \
         service_address:text? tasks:int claims:int waiting:int offers:int store_bytes:int \
         granted:resources demand_version:int offer_counts:offer_counts \
         launches_on_offers:launch_counts direct_grants:launch_counts",
    ),
    (
        "offer_counts",
        "made:int accepted:int declined:int expired:int rescinded:int average_hold_ms:int",
    ),
    ("launch_counts", "granted:int conflicts:int refused:int"),
    ("framework_in_full", "@framework claim_list:claim[]"),
    (
        "claim",
        "name:text claim:text framework:text framework_id:text role:text shape:shape count:int \
         launched:int offered:int priority:int labels:map expected_runtime_ms:int? submitted:time? \
         reason:text? reason_detail:text?",
    ),
    (
        "framework_set",
        "name:text suppressed:text[] revived:text[] dry_run:bool",
    ),
    ("framework_removed", "name:text killing:text[] dry_run:bool"),
    (
        "task",
        "name:text task:text attempt:int framework:text framework_id:text role:text claim:text? \
         node:text agent_id:text node_address:text? agent_state:text? agent_state_since:time? \
         phase:text reason:text? message:text? exit_code:int? exit_signal:int? \
         resources:resources grant_id:int labels:map command:text[] launched:time? running:time? \
         ended:time? last_sequence:int acknowledged_sequence:int kill_owed:bool usage:usage \
         replace_after_ms:int? keep:text? stop_if_silent_ms:int? replaceable_since:time? \
         replaces:text? replaced_by:text?",
    ),
    (
        "offer",
        "name:text id:text framework:text framework_id:text role:text claim:text? node:text \
         agent_id:text resources:resources slots:int age_ms:int expires_in_ms:int state:text \
         ended:time? reason:text?",
    ),
    (
        "role",
        "name:text path:text weight_milli:int used:resources offered:resources frameworks:text[] \
         waiting:int quota:role_quota numbers:role_numbers[] tickets:role_ticket[] \
         overcommit:bool? counted:counts root_insist:bool?",
    ),
    ("role_ticket", "id:text deadline:time? tasks:int"),
    (
        "role_quota",
        "guarantee:counts reserve:counts limit:counts weight_milli:int? tier:int? grace_ms:int? \
         min_runtime_ms:int? reclaim:text? max_band:text? strict_owner:bool? movable:bool? \
         limit_delay_ms:int? starve_after_ms:int? reserve_depth:int? insist:bool? \
         guarantee_percent_milli:counts reserve_percent_milli:counts limit_percent_milli:counts",
    ),
    (
        "role_numbers",
        "kind:text guarantee:int used:int borrowed:int lent:int limit:int? target:int demand:int \
         waiting:int",
    ),
    ("role_in_full", "@role claim_list:claim[]"),
    (
        "role_set",
        "name:text path:text created:bool weight_milli:int? dry_run:bool",
    ),
    ("role_removed", "name:text path:text dry_run:bool"),
    (
        "quota_plan",
        "name:text edits:role_edit[] roles:role_outlook[] reclaims:planned_reclaim[] \
         reclaims_total:int starts:planned_tasks[] starts_total:int waits:planned_tasks[] \
         waits_total:int partial:bool",
    ),
    (
        "role_edit",
        "role:text made:bool removed:bool changes:text[] before:role_quota after:role_quota",
    ),
    (
        "role_outlook",
        "role:text before:role_numbers[] after:role_numbers[]",
    ),
    (
        "planned_reclaim",
        "task:text framework:text framework_id:text job:text? role:text claim:text? node:text \
         resources:resources cause:text makes_room_for:text? grace_ms:int running:time?",
    ),
    (
        "planned_tasks",
        "claim:text framework:text framework_id:text job:text? role:text tasks:int nodes:text[] \
         reason:text? reason_detail:text?",
    ),
    (
        "role_changed",
        "name:text revision:int at:time? actor:text? @role_edit",
    ),
    ("quota_export", "name:text toml:text"),
    ("quota_applied", "name:text edits:role_edit[] dry_run:bool"),
    (
        "quota_step",
        "name:text t:number targets:by_role used:by_role borrowed:by_role lent:by_role \
         running:counts started:claim_tasks[] ended:claim_tasks[] notices:notice[] \
         reclaimed:reclaimed[] earmarks:earmark[] waiting:claim_waiting[] refused:refused[]",
    ),
    (
        "notice",
        "@claim_tasks rule:text ticket:text deadline_t:number",
    ),
    (
        "reclaimed",
        "task:text claim:text role:text rule:text ticket:text how:text",
    ),
    ("earmark", "claim:text ticket:text node:text amounts:counts"),
    ("claim_tasks", "claim:text role:text tasks:int"),
    ("claim_waiting", "@claim_tasks reason:text"),
    ("refused", "code:text detail:text"),
    (
        "master",
        "name:text id:int address:text? role:text term:int applied:int lag:int version:text? \
         voter:bool wish:text? replaces:int last_contact_ms:int? receives_snapshot:bool \
         flush_us:int? disk_slow:bool takes_no_entries:bool first_index:int last_index:int \
         snapshot_index:int store_bytes:int flushes:int",
    ),
    (
        "snapshot_saved",
        "name:text cluster_id:text index:int term:int level:int version:text taken:time? \
         master:int leads:bool behind:int leader_heard_ms:int? bytes:int checksum:text digest:text",
    ),
    (
        "snapshot",
        "name:text cluster_id:text index:int term:int level:int version:text taken:time? \
         master:int leads:bool bytes:int checksum:text digest:text masters:text[] nodes:int \
         frameworks:int store_bytes:int roles:int claims:int tasks:counts tasks_in_history:int",
    ),
    (
        "snapshot_restored",
        "name:text id:int cluster_id:text from_cluster_id:text from_index:int taken:time? \
         index:int",
    ),
    (
        "status",
        "name:text cluster_id:text version:text masters:int leader_address:text? term:int \
         leader_since:time? nodes:counts total:resources granted:resources offered:resources \
         tasks:counts claims_waiting:int frameworks_connected:int frameworks:int offers_open:int \
         counters:counts warnings:text[]",
    ),
    (
        "top",
        "@status roles:role[] node_list:top_node[] nodes_not_listed:int waiting:waiting[] \
         claims_not_read:bool",
    ),
    ("top_node", "name:text state:text granted_percent:int"),
    (
        "waiting",
        "reason:text claims:int tasks:int example:text detail:text?",
    ),
    ("amount", "kind:text want:int have:int short_by:int"),
    (
        "reason",
        "code:text layer:text detail:text amounts:amount[] since:time?",
    ),
    ("node_group", "code:text detail:text count:int nodes:text[]"),
    ("advice", "who:text text:text command:text?"),
    (
        "why",
        "name:text title:text state:text reasons:reason[] nodes:node_group[] nodes_total:int \
         helps:advice[] decided_ms_ago:int",
    ),
    (
        "event",
        "name:text revision:int number:int at:time? kind:text object:text message:text actor:text? \
         facts:map",
    ),
    (
        "verdict",
        "name:text code:text detail:text? facts:map dry_run:bool",
    ),
    (
        "job",
        "name:text job:text state:text user:text role:text submitted:time? started:time? \
         ended:time? elements:int pending:int running:int completed:int failed:int cancelled:int \
         exit_code:int? exit_signal:int? reason:text? waits:text? command:text[] array:bool \
         is_session:bool in_session:text?",
    ),
    (
        "past_attempt",
        "index:int attempt:int state:text node:text? reason:text? message:text? exit_code:int? \
         exit_signal:int? started:time? ended:time? usage:usage",
    ),
    (
        "job_stats",
        "name:text job:text elements:int measured:int attempts:int rows:stat[] past:past_attempt[]",
    ),
    (
        "stat",
        "what:text asked:int? peak:int? mean:int? advice:text?",
    ),
    ("converted", "name:text script:text notes:text[]"),
    (
        "element",
        "index:int state:text attempt:int node:text? agent_id:text? node_address:text? \
         exit_code:int? exit_signal:int? reason:text? message:text? started:time? ended:time? \
         task:text? usage:usage details_dropped:bool",
    ),
    (
        "spec",
        "command:text[] environment:map working_directory:text? shape:shape array:text? \
         throttle:int retries:int time_limit_ms:int? priority:int dependency:text? held:bool \
         begin:time? deadline:time? output:text? error:text? band:text?",
    ),
    (
        "job_in_full",
        "@job elements_list:element[] spec:spec past:past_attempt[]",
    ),
    (
        "job_end",
        "name:text job:text state:text reason:text? exit_code:int exit_by:text exit_signal:int? \
         elements:int completed:int failed:int cancelled:int",
    ),
    ("node_tasks", "node:text tasks:int"),
    (
        "submitted",
        "name:text job:text? elements:int dry_run:bool outlook:text? starting:int? \
         nodes:node_tasks[] nodes_total:int? reasons:reason[] helps:advice[]",
    ),
    (
        "ledger_run",
        "name:text task:text attempt:int framework_id:text phase:text pid:int? \
         resources:resources unconfirmed_statuses:int quarantined:text?",
    ),
    (
        "ledger",
        "name:text agent_id:text total:resources free:resources labels:map topology_epoch:int \
         boot_id:text? version:text? runs:ledger_run[]",
    ),
    (
        "command_end",
        "name:text command:text[] exit_code:int exit_by:text exit_signal:int?",
    ),
    ("copied", "name:text from:text to:text bytes:int"),
    ("forwarded_port", "name:text task:text port:int"),
    ("check", "name:text result:text fact:text fix:text"),
    (
        "bundle",
        "name:text lines:int bytes:int missing:text[] left_out:text[]",
    ),
    (
        "context",
        "name:text current:bool masters:text[] protected:bool",
    ),
    ("context_removed", "name:text dry_run:bool"),
    ("value", "name:text value:text origin:text"),
    ("valid", "name:text daemon:text? contexts:int?"),
    ("founded", "name:text id:int cluster_id:text"),
    ("master_named", "name:text id:int dry_run:bool"),
    (
        "master_added",
        "name:text id:int address:text cluster_id:text dry_run:bool",
    ),
    ("code", "name:text about:text"),
    ("version", "name:text version:text protocols:text[]"),
    ("manifests", "name:text objects:manifest[]"),
    ("manifest", "apiVersion:text kind:text ..."),
    (
        "log_line",
        "source:text at:time? stream:text text:text partial:bool",
    ),
    (
        "bench_launches",
        "name:text agents:int tasks:int launches_per_s:number p50_ms:number p99_ms:number \
         demand_to_offer_p99_ms:number offer_to_running_p99_ms:number rss_mib:int flushes:int ...",
    ),
    (
        "bench_allocator",
        "name:text agents:int roles:int frameworks:int full_ms:number incremental_ms:number \
         naive_ms:number ...",
    ),
    (
        "bench_churn",
        "name:text writes:int launches:int payload_mib:int disk_most_first_half_mib:int \
         disk_most_second_half_mib:int rss_most_first_half_mib:int rss_most_second_half_mib:int \
         ...",
    ),
    (
        "bench_commit",
        "name:text clients:int ops_per_s:number p50_ms:number p99_ms:number ...",
    ),
    (
        "bench_failover",
        "name:text rounds:int p50_ms:number p99_ms:number max_ms:number lost_writes:int \
         tasks_touched:int ...",
    ),
    (
        "bench_recover",
        "name:text agents:int tasks:int all_confirmed_s:number first_offer_ms:number \
         tasks_touched:int ...",
    ),
    (
        "bench_batch",
        "name:text tasks:int submit_ms:number tasks_per_s:number framework_mib:int ...",
    ),
    (
        "bench_sessions",
        "name:text tasks:int executors:int utilisation:number seconds:number \
         one_each_utilisation:number one_each_seconds:number ...",
    ),
    (
        "bench_node",
        "name:text starts:int at_once:int over_best_ms:number over_p50_ms:number \
         over_p99_ms:number ratio_p50:number ratio_p99:number at_once_ratio:number ...",
    ),
    (
        "bench_neighbour",
        "name:text quiet_p99_ms:number noisy_p99_ms:number ratio_p99:number rounds:int ...",
    ),
    (
        "bench_snapshot",
        "name:text tasks:int taken_ms:number rebuilt_ms:number rebuilt_over_taken:number \
         longest_command_before_ms:number longest_command_held_ms:number save_taken_ms:number \
         save_ms:number save_bytes:int save_longest_command_ms:number save_commands:int \
         save_rss_growth_mib:int ...",
    ),
    (
        "bench_replay",
        "name:text tasks:int placed:int waiting_with_reason:int waiting_without_reason:int \
         invariant_violations:int cpu_rate:number memory_rate:number gpu_rate:number \
         launches_per_s:number ...",
    ),
    (
        "bench_reclaim",
        "name:text agents:int gang:int plan_ms:number naive_ms:number naive_over_plan:number ...",
    ),
    (
        "bench_swf",
        "name:text policy:text wait_mean_s:number wait_p95_s:number bounded_slowdown:number \
         utilisation:number never_ran:int ...",
    ),
    (
        "bench_tenants",
        "name:text roles:int jobs:int evicted_jobs:int ...",
    ),
    (
        "simulation",
        "name:text seeds:int from:int failed:int seconds:number seeds_per_s:number virtual_s:int \
         happenings:int commands:int terms:int runs:int operations:int ...",
    ),
];

/// Objects that are printed on their own line, without an envelope.
const BARE: &[(&str, &str)] = &[
    (
        "DevReady",
        "schema:text kind:text version:text protocols:text[] masters:text[] ready_ms:int pid:int",
    ),
    ("Error", "schema:text kind:text error:failure"),
    (
        "failure",
        "code:text message:text facts:text[] next:command[] exit:int",
    ),
    ("command", "command:text what:text"),
    (
        "Progress",
        "schema:text kind:text waits_for:text state:text elapsed_ms:int",
    ),
    ("Removed", "removed:text revision:int"),
];

/// One field of an object.
#[derive(Clone, Copy, Debug)]
struct Field {
    name: &'static str,
    /// The type, without `[]` and `?`.
    kind: &'static str,
    list: bool,
    nullable: bool,
}

fn object(name: &str) -> Option<&'static str> {
    let mut all = OBJECTS.iter().chain(BARE);
    all.find(|(known, _)| *known == name)
        .map(|(_, fields)| *fields)
}

/// Parses an object's fields, expanding `@name`, and returns whether it allows further fields.
fn read(text: &'static str) -> (Vec<Field>, bool) {
    let mut fields = Vec::new();
    let mut open = false;
    for word in text.split_whitespace() {
        if let Some(other) = word.strip_prefix('@') {
            let (taken, more) = read(object(other).unwrap_or_default());
            fields.extend(taken);
            open |= more;
        } else if let Some((name, kind)) = word.split_once(':') {
            let (kind, nullable) = kind.strip_suffix('?').map_or((kind, false), |k| (k, true));
            let (kind, list) = kind.strip_suffix("[]").map_or((kind, false), |k| (k, true));
            fields.push(Field {
                name,
                kind,
                list,
                nullable,
            });
        } else {
            open = true;
        }
    }
    (fields, open)
}

/// The fields of a kind's items.
#[must_use]
pub fn fields(kind: &str) -> Vec<&'static str> {
    let item = KINDS.iter().find(|(known, _)| *known == kind);
    let text = item.and_then(|(_, item)| object(item)).unwrap_or_default();
    read(text).0.iter().map(|field| field.name).collect()
}

/// Every kind of output in an envelope.
pub fn kinds() -> impl Iterator<Item = &'static str> {
    KINDS.iter().map(|(kind, _)| *kind)
}

fn type_of(field: Field) -> Value {
    let plain = |name: &str| {
        if field.nullable {
            json!({ "type": [name, "null"] })
        } else {
            json!({ "type": name })
        }
    };
    if field.list {
        let item = Field {
            list: false,
            nullable: false,
            ..field
        };
        return json!({ "type": "array", "items": type_of(item) });
    }
    let counted = json!({ "type": "integer" });
    match field.kind {
        "text" => plain("string"),
        "int" => plain("integer"),
        "number" => plain("number"),
        "bool" => plain("boolean"),
        "time" => {
            let mut time = plain("string");
            time["format"] = json!("date-time");
            time
        }
        "map" => json!({ "type": "object", "additionalProperties": { "type": "string" } }),
        "counts" => json!({ "type": "object", "additionalProperties": counted }),
        "by_role" => {
            let counts = json!({ "type": "object", "additionalProperties": counted });
            json!({ "type": "object", "additionalProperties": counts })
        }
        other => {
            let object = json!({ "$ref": format!("#/$defs/{other}") });
            if field.nullable {
                json!({ "anyOf": [object, { "type": "null" }] })
            } else {
                object
            }
        }
    }
}

fn schema_of(text: &'static str) -> Value {
    let (fields, open) = read(text);
    let names: Vec<&str> = fields.iter().map(|field| field.name).collect();
    let properties: Map<String, Value> = fields
        .iter()
        .map(|field| (field.name.to_owned(), type_of(*field)))
        .collect();
    let mut schema = json!({ "type": "object", "properties": properties, "required": names });
    if open {
        schema["x-more"] = json!(true);
    }
    schema
}

fn envelope(kind: &str, item: &str) -> Value {
    json!({
        "type": "object",
        "properties": {
            "schema": { "const": NAME },
            "kind": { "const": kind },
            "revision": { "type": ["integer", "null"] },
            "items": { "type": "array", "items": { "$ref": format!("#/$defs/{item}") } },
            "warnings": { "type": "array", "items": { "type": "string" } },
        },
        "required": ["schema", "kind", "revision", "items", "warnings"],
    })
}

/// The schema document.
///
/// `--fields` leaves fields out; readers of later releases must expect further ones.
#[must_use]
pub fn document() -> String {
    let mut lines = vec![
        "  \"$schema\": \"https://json-schema.org/draft/2020-12/schema\"".to_owned(),
        format!("  \"$id\": \"{NAME}\""),
        "  \"title\": \"Output of mete -o json; with -o jsonl, each line is one item\"".to_owned(),
    ];
    let any: Vec<Value> = kinds()
        .chain(["DevReady", "Error", "Progress"])
        .map(|kind| json!({ "$ref": format!("#/$defs/{kind}") }))
        .collect();
    lines.push(format!("  \"oneOf\": {}", json!(any)));
    let objects = OBJECTS
        .iter()
        .chain(BARE)
        .map(|(name, text)| (*name, schema_of(text)));
    let envelopes = KINDS
        .iter()
        .map(|(kind, item)| (*kind, envelope(kind, item)));
    let defs: Vec<String> = objects
        .chain(envelopes)
        .map(|(name, schema)| format!("    \"{name}\": {schema}"))
        .collect();
    lines.push(format!("  \"$defs\": {{\n{}\n  }}", defs.join(",\n")));
    format!("{{\n{}\n}}\n", lines.join(",\n"))
}
