//! The JSON Schema of all command output, derived from the views.
//!
//! `mete help schema` prints it, and `docs/schema/mete.cli.v1.json` is a checked copy. Fields are
//! only ever added. An end-to-end test validates every command's output against it.

use std::collections::BTreeMap;

use mete_cli::output::View;
use mete_cli::output::view::SCHEMA;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// Everything that commands print. Views inside of these are found by following their fields.
const VIEWS: &[fn(&mut Builder)] = &[
    line::<mete_cli::error::ErrorLine>,
    line::<mete_cli::output::shared::ProgressLine>,
    line::<super::support::watch::Removed>,
    item::<mete_cli::output::checks::CheckView>,
    item::<mete_replay::report::ReplayView>,
    item::<mete_replay::comparison::ReplayComparisonView>,
    item::<mete_replay::comparison::ReplayRunsView>,
    item::<crate::daemon::backup::SnapshotRestoredView>,
    item::<crate::daemon::backup::SnapshotView>,
    item::<crate::daemon::kube::ManifestsView>,
    item::<crate::daemon::master::FoundedView>,
    item::<crate::daemon::join::JoinedView>,
    item::<crate::daemon::secure::MasterSecuredView>,
    item::<super::VersionView>,
    item::<super::calendar::CalendarChangedView>,
    item::<super::quota::calendar::CalendarEntryView>,
    item::<super::access::AccessChangedView>,
    item::<super::access::ExportedView>,
    item::<super::access::GrantView>,
    item::<super::access::IdentityView>,
    item::<super::access::MemberView>,
    item::<super::accounting::UsageHoursView>,
    item::<super::policy::budgets::BudgetView>,
    item::<super::accounting::UsageRetentionView>,
    item::<super::clock::ClockSyncedView>,
    item::<super::token::TokenCreatedView>,
    item::<super::token::TokenView>,
    item::<super::admin::MasterAddedView>,
    item::<super::admin::MasterNamedView>,
    item::<super::admin::MasterView>,
    item::<super::agent::LedgerRunView>,
    item::<super::agent::LedgerView>,
    item::<super::batch::exit_code::JobEndView>,
    item::<super::batch::list::JobView>,
    item::<super::batch::show::ElementView>,
    item::<super::batch::show::JobInFullView>,
    item::<super::batch::stats::JobStatsView>,
    item::<super::batch::submit::SubmittedView>,
    item::<super::bundle::BundleView>,
    item::<super::config::ValidView>,
    item::<super::config::ValueView>,
    item::<super::context::ContextRemovedView>,
    item::<super::context::ContextView>,
    item::<super::events::EventView>,
    item::<super::framework::ClaimView>,
    item::<super::framework::FrameworkInFullView>,
    item::<super::framework::FrameworkRemovedView>,
    item::<super::framework::FrameworkSetView>,
    item::<super::framework::FrameworkView>,
    item::<super::framework_test::FaultScriptView>,
    item::<super::help::CodeView>,
    item::<super::node::NodeActivityView>,
    item::<super::node::NodeDrainedView>,
    item::<super::node::NodeRemovedView>,
    item::<super::rebalance::MoveView>,
    item::<super::node::gpus::GpuView>,
    item::<super::node::check::report::NodeCheckView>,
    item::<super::node::capture::NodeCapturedView>,
    item::<super::node::fit::NodeFitView>,
    item::<super::node::show::NodeInFullView>,
    item::<super::node::show::NodeView>,
    item::<super::node::topo::NodeTopologyView>,
    item::<super::offer::OfferView>,
    item::<super::policy::PolicyExportView>,
    item::<super::policy::edit::PolicyEditedView>,
    item::<super::policy::history::PolicyEditView>,
    item::<super::policy::import::PolicyImportView>,
    item::<super::policy::plan::PolicyPlanView>,
    item::<super::policy::queue::QueueEntryView>,
    item::<super::policy::shares::PolicySharesView>,
    item::<super::policy::show::PolicyView>,
    item::<super::quota::RoleRemovedView>,
    item::<super::quota::RoleSetView>,
    item::<super::quota::export::QuotaExportView>,
    item::<super::quota::history::RoleChangedView>,
    item::<super::quota::plan::QuotaAppliedView>,
    item::<super::quota::plan::QuotaPlanView>,
    item::<super::quota::scenario::render::QuotaStepView>,
    item::<super::history_upkeep::HistoryUpkeepView>,
    item::<super::quota::show::RoleInFullView>,
    item::<super::quota::views::RoleView>,
    item::<super::secure_check::SecurePreparedView>,
    item::<super::sessions::copy::CopiedView>,
    item::<super::sessions::exec::CommandEndView>,
    item::<super::sessions::forward::ForwardedPortView>,
    item::<super::snapshot::SnapshotSavedView>,
    item::<super::status::StatusView>,
    item::<super::support::verdicts::VerdictView>,
    item::<super::task::TaskView>,
    item::<super::ticket::TicketCancelledView>,
    item::<super::ticket::TicketView>,
    item::<super::top::TopView>,
    item::<super::why::WhyView>,
    line::<crate::daemon::dev::DevReady>,
    line::<mete_cli::logs::LogLineView>,
];

/// Documents that are printed without an envelope.
const BARE_KINDS: [&str; 3] = ["DevReady", "Error", "Progress"];

/// Benchmarks and simulations collect their figures at run time, so they have no view. These are
/// the keys that each kind guarantees: its strings, its integers and its other numbers.
const FIGURES: &[[&str; 4]] = &[
    [
        "BenchAllocator",
        "name",
        "agents roles frameworks",
        "full_ms incremental_ms naive_ms",
    ],
    [
        "BenchBatch",
        "name",
        "tasks framework_mib",
        "submit_ms tasks_per_s",
    ],
    [
        "BenchChurn",
        "name",
        "writes launches payload_mib disk_most_first_half_mib disk_most_second_half_mib \
         rss_most_first_half_mib rss_most_second_half_mib",
        "",
    ],
    ["BenchCommit", "name", "clients", "ops_per_s p50_ms p99_ms"],
    [
        "BenchFailover",
        "name",
        "rounds lost_writes tasks_touched",
        "p50_ms p99_ms max_ms",
    ],
    [
        "BenchHistory",
        "name",
        "records baseline_records rows pairs",
        "middle_week_ratio last_week_ratio",
    ],
    [
        "BenchLaunches",
        "name",
        "agents tasks rss_mib flushes",
        "launches_per_s p50_ms p99_ms demand_to_offer_p99_ms offer_to_running_p99_ms",
    ],
    [
        "BenchNeighbour",
        "name",
        "rounds",
        "quiet_p99_ms noisy_p99_ms ratio_p99",
    ],
    [
        "BenchNode",
        "name",
        "starts at_once",
        "over_best_ms over_p50_ms over_p99_ms ratio_p50 ratio_p99 at_once_ratio",
    ],
    [
        "BenchPolicy",
        "name",
        "users jobs pairs",
        "submit_wall_ratio submit_cpu_ratio allocate_wall_ratio allocate_cpu_ratio",
    ],
    [
        "BenchQueue",
        "name",
        "jobs nodes pairs",
        "sbatch_ms sbatch_ratio resident_mib",
    ],
    [
        "BenchReclaim",
        "name",
        "agents gang",
        "plan_ms naive_ms naive_over_plan",
    ],
    [
        "BenchRecover",
        "name",
        "agents tasks tasks_touched",
        "all_confirmed_s first_offer_ms",
    ],
    [
        "BenchReplay",
        "name",
        "tasks placed waiting_with_reason waiting_without_reason invariant_violations",
        "cpu_rate memory_rate gpu_rate launches_per_s",
    ],
    [
        "BenchSessions",
        "name",
        "tasks executors",
        "utilisation seconds one_each_utilisation one_each_seconds",
    ],
    [
        "BenchSnapshot",
        "name",
        "tasks save_bytes save_commands save_rss_growth_mib",
        "taken_ms rebuilt_ms rebuilt_over_taken longest_command_before_ms \
         longest_command_held_ms save_taken_ms save_ms save_longest_command_ms",
    ],
    [
        "BenchSwf",
        "name policy",
        "never_ran",
        "wait_mean_s wait_p95_s bounded_slowdown utilisation",
    ],
    ["BenchTenants", "name", "roles jobs evicted_jobs", ""],
    ["BenchCompare", "name benchmark figure verdict", "", ""],
    [
        "BenchOverload",
        "name",
        "tasks launches tasks_lost agents_dropped elections",
        "launches_per_s min_launches_per_s",
    ],
    [
        "Simulation",
        "name",
        "seeds from failed virtual_s happenings commands terms runs operations",
        "seconds seeds_per_s",
    ],
];

struct Builder {
    generator: SchemaGenerator,
    /// The definition name of each kind's items.
    kinds: BTreeMap<&'static str, String>,
}

/// Adds a view and the envelopes that hold it.
fn item<V: View>(builder: &mut Builder) {
    line::<V>(builder);
    for &kind in V::KINDS {
        let name = definition_name(&V::schema_name());
        builder.kinds.insert(kind, name);
    }
}

/// Adds a view that is printed on its own line.
fn line<V: JsonSchema>(builder: &mut Builder) {
    builder.generator.subschema_for::<V>();
}

/// Returns the name of a type in `$defs`: `NodeInFullView` is `node_in_full`. Names that do not end
/// in `View` stay as they are.
fn definition_name(type_name: &str) -> String {
    let stem = type_name.strip_suffix("View");
    stem.map_or_else(|| type_name.to_owned(), snake_case)
}

fn snake_case(name: &str) -> String {
    let mut snake = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !snake.is_empty() {
            snake.push('_');
        }
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/$defs/{name}") })
}

/// Renames references, and removes comments and the widths of numbers, which are not promised.
fn normalize(schema: &mut Schema) {
    let Some(object) = schema.as_object_mut() else {
        return;
    };
    object.retain(|key, value| match key.as_str() {
        "title" | "description" | "minimum" | "maximum" => false,
        "format" => value.as_str() == Some("date-time"),
        _ => true,
    });
    if let Some(Value::String(target)) = object.get_mut("$ref") {
        let name = definition_name(target.trim_start_matches("#/$defs/"));
        *target = format!("#/$defs/{name}");
    }
}

fn figures(names: [&str; 3]) -> Value {
    let mut properties = Map::new();
    for (names, of_type) in names.into_iter().zip(["string", "integer", "number"]) {
        for name in names.split_whitespace() {
            properties.insert(name.to_owned(), json!({ "type": of_type }));
        }
    }
    let required: Vec<&String> = properties.keys().collect();
    json!({ "type": "object", "properties": properties, "required": required, "x-more": true })
}

fn envelope(kind: &str, item: &str) -> Value {
    json!({
        "type": "object",
        "properties": {
            "schema": { "const": SCHEMA },
            "kind": { "const": kind },
            "revision": { "type": ["integer", "null"] },
            "items": { "type": "array", "items": reference(item) },
            "warnings": { "type": "array", "items": { "type": "string" } },
        },
        "required": ["schema", "kind", "revision", "items", "warnings"],
    })
}

/// Returns the schema document, with one definition on each line.
///
/// `--fields` leaves fields out; readers of later releases must expect further ones.
#[must_use]
pub fn document() -> String {
    let settings = SchemaSettings::draft2020_12()
        .for_serialize()
        .with_transform(RecursiveTransform(normalize));
    let mut builder = Builder {
        generator: settings.into_generator(),
        kinds: BTreeMap::new(),
    };
    for add in VIEWS {
        add(&mut builder);
    }
    let derived = builder.generator.take_definitions(true).into_iter();
    let mut definitions: Vec<(String, Value)> = derived
        .map(|(name, schema)| (definition_name(&name), schema))
        .collect();
    for &[kind, strings, integers, numbers] in FIGURES {
        definitions.push((snake_case(kind), figures([strings, integers, numbers])));
        builder.kinds.insert(kind, snake_case(kind));
    }
    definitions.sort_by(|a, b| a.0.cmp(&b.0));
    for (&kind, item) in &builder.kinds {
        definitions.push((kind.to_owned(), envelope(kind, item)));
    }
    let kinds = builder.kinds.into_keys().chain(BARE_KINDS);
    let kinds: Value = kinds.map(reference).collect();
    let definitions: Vec<String> = definitions
        .iter()
        .map(|(name, schema)| format!("    \"{name}\": {schema}"))
        .collect();
    let definitions = definitions.join(",\n");
    format!(
        r#"{{
  "$schema": "https://json-schema.org/draft/2020-12/schema",
  "$id": "{SCHEMA}",
  "title": "Output of mete -o json; with -o jsonl, each line is one item",
  "oneOf": {kinds},
  "$defs": {{
{definitions}
  }}
}}
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const PUBLISHED: &str = "docs/schema/mete.cli.v1.json";

    fn definitions() -> Map<String, Value> {
        let schema: Value = serde_json::from_str(&document()).expect("JSON");
        schema["$defs"].as_object().expect("definitions").clone()
    }

    #[test]
    fn published_schema_is_current() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(PUBLISHED);
        if std::env::var_os("METE_WRITE_SCHEMA").is_some() {
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
            std::fs::write(&path, document()).expect("written");
        }
        let published = std::fs::read_to_string(&path).expect("the published schema");
        assert!(
            published == document(),
            "{PUBLISHED} is stale: METE_WRITE_SCHEMA=1 cargo test -p mete schema"
        );
    }

    #[test]
    fn references_resolve() {
        let (text, defs) = (document(), definitions());
        for reference in text.split("\"$ref\":\"#/$defs/").skip(1) {
            let name = reference.split('"').next().expect("a name");
            assert!(defs.contains_key(name), "{name} is referred to and missing");
            // schemars numbers the second type of a name.
            assert!(!name.ends_with(char::is_numeric), "two views are {name}");
        }
        let lines = text.lines().filter(|line| line.starts_with("    \""));
        assert_eq!(defs.len(), lines.count(), "a name is defined twice");
    }

    #[test]
    fn items_have_names() {
        let defs = definitions();
        for (kind, schema) in defs.iter().filter(|(kind, _)| *kind != "ElementList") {
            if let Some(item) = schema["properties"]["items"]["items"]["$ref"].as_str() {
                let item = &defs[item.trim_start_matches("#/$defs/")];
                assert!(item["properties"]["name"].is_object(), "{kind}");
            }
        }
    }
}
