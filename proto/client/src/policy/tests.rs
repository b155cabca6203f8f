//! Tests of the policy file.

use mete_model::policy::{Key, Measure, Policy, Scope, ScopeKind, Value, ValueType};
use mete_model::quota::Band;
use mete_model::{Bytes, Span};
use proptest::prelude::*;

use super::{parse, render, render_value};

const FILE: &str = r#"[cluster]
default_partition = "cpu"

[partitions.cpu]

[partitions.gpu]
nodes = "gpu[1-12],login"
allow_groups = ["domain users", "ml"]
max_time = "2d"
default_memory_per_cpu = "2000MiB"
cap_per_user = { gpu = 4, jobs = 10 }

[roles.bio.users.u2]
weight = 0.5

[roles."ml/vision"]

[roles."ml/vision".users."u.1"]
cap = { mem = "1TiB", "gpu/a100" = 2, "dev/jobs" = 1 }

[users.u1]
priority = -1
"#;

fn policy(text: &str) -> Policy {
    parse(text).expect(text).policy
}

/// The rule in `line` as it is written back.
fn normalized(line: &str) -> String {
    let policy = policy(&format!("[partitions.p]\n{line}"));
    let rules = policy.get(ScopeKind::Partition, "p").expect("a table");
    let (key, value) = rules.0.first_key_value().expect("a rule");
    render_value(*key, value)
}

#[test]
fn canonical_file_is_unchanged() {
    assert_eq!(render(&policy(FILE)), FILE);
    let windows = format!("\u{feff}{}", FILE.replace('\n', "\r\n"));
    assert_eq!(render(&policy(&windows)), FILE);
}

#[test]
fn ordinary_spellings() {
    for (line, canonical) in [
        ("max_time = '2-0'", r#""2d""#),
        ("max_time = '1-12:30:00'", r#""1d12h30m""#),
        ("max_time = 01:00:00", r#""1h""#),
        ("max_time = '1 day 12 Hours'", r#""1d12h""#),
        ("default_memory = '4G'", r#""4GiB""#),
        ("default_memory = '4 GB'", r#""3906250KiB""#),
        ("whole_nodes = 'YES'", "true"),
        ("allow_users = 'u2, u1'", r#"["u1", "u2"]"#),
        ("allow_users = []", "[]"),
        ("nodes = ['n[9-10]', 'n8 m1']", r#""m1,n[8-10]""#),
        ("cap = { GPUs = 2, node = '1' }", "{ gpu = 2, nodes = 1 }"),
        (
            "cap = 'mem=1g, gres/gpu:t4=2'",
            r#"{ mem = "1GiB", "gpu/t4" = 2 }"#,
        ),
    ] {
        assert_eq!(normalized(line), canonical, "{line}");
    }
}

#[test]
fn errors_name_line_and_fix() {
    for (line, fix) in [
        ("max_time = 60", "\"60m\" or \"60h\""),
        ("max_time = '30:00'", "ambiguous"),
        ("max_time = '1 30m'", "not valid"),
        ("max_time = 'UNLIMITED'", "leave it out"),
        ("default_memory = 4000", "4000MiB"),
        ("cap = { mem = 64.0 }", "unit is missing"),
        ("cap = { gpu = 1, gpus = 2 }", "twice"),
        ("billing = { mem = '0.25G' }", "one CPU, GiB"),
        ("billing = { cpu = -2 }", "such as 0.25"),
        ("billing = { jobs = 1 }", "only caps"),
        ("cap = { pods = 1 }", "only a role's cap"),
        ("MaxTime = '1h'", "did you mean 'max_time'?"),
        ("account = 'a'", "belongs under [roles.NAME]"),
        ("nodes = 'n[3-1]'", "names and ranges"),
        ("nodes = 'ALL'", "leave it out"),
        ("allow_users = ''", "write []"),
        ("default_qos = 'high'", "add [qos.high]"),
        ("[partition.q]", "did you mean 'partitions'?"),
        ("[qos.'a b']", "is not a name"),
        ("[roles.ml.vision]", "[roles.\"ml/vision\"]"),
        ("[roles.ml.guarantee]", "[quota.roles.ml]"),
        ("[quota.role.ml]", "did you mean 'roles'?"),
    ] {
        let errors = parse(&format!("[partitions.p]\n{line}")).expect_err(line);
        let is_helpful = |it: &String| it.starts_with("line 2,") && it.contains(fix);
        assert!(errors.len() == 1 && is_helpful(&errors[0]), "{errors:?}");
    }
}

#[test]
fn quota_section_is_a_roles_file() {
    let roles = "[root]\nusage_half_life = '7d'\n[roles.ml]\nweight = 2\n";
    let file = parse(&roles.replace('[', "[quota.")).expect("a file");
    assert_eq!(Ok(file.quota), crate::quota::file::read(roles));
    assert!(file.policy.is_empty());
}

fn value(key: Key) -> BoxedStrategy<Value> {
    let names = |pattern: &'static str| prop::collection::btree_set(pattern, 0..40);
    let measure = "cpu|mem|xcpu|jobs|nodes|count/a|gpu/a100|dev/(gpus|node|gres/a)";
    let measure = measure.prop_map(|it| it.parse::<Measure>().expect("a measure"));
    match key.value_type() {
        ValueType::Flag => any::<bool>().prop_map(Value::Flag).boxed(),
        ValueType::Number => (-2..i32::MAX).prop_map(Value::Number).boxed(),
        ValueType::Weight => (0..1_000_000_u32).prop_map(Value::Weight).boxed(),
        ValueType::Time => (1000..1_u64 << 40)
            .prop_map(|it| Value::Time(Span(it)))
            .boxed(),
        ValueType::Bytes => (1..9999_u64, 0..39)
            .prop_map(|(it, shift)| Value::Bytes(Bytes(it << shift)))
            .boxed(),
        ValueType::Band => Just(Value::Band(Band::Spill)).boxed(),
        ValueType::Name => "p|ALL".prop_map(Value::Name).boxed(),
        ValueType::Names if key == Key::Nodes => {
            prop_oneof![names("[ab][019]{0,3}"), names("ALL|[a1,\\[\\]\"]{1,3}")]
                .prop_map(Value::Names)
                .boxed()
        }
        ValueType::Names => names("p|ALL|[a \"é]{1,9}").prop_map(Value::Names).boxed(),
        ValueType::Limits => prop::collection::btree_map(measure, 0..1_u64 << 40, 0..4)
            .prop_map(Value::Limits)
            .boxed(),
    }
}

proptest! {
    #[test]
    fn parse_reverses_render(
        rules in prop::collection::vec(
            prop::sample::select(Key::ALL).prop_flat_map(|key| (Just(key), value(key))), 0..8),
        name in "p|[a.\"\\\\]{1,4}",
    ) {
        let mut policy = Policy::default();
        policy.table(Scope::new(ScopeKind::Qos, "p"));
        policy.table(Scope::new(ScopeKind::Partition, "p"));
        for (key, value) in rules {
            let scope = match key.tables().last().unwrap_or(&ScopeKind::User) {
                ScopeKind::Cluster => Scope::CLUSTER,
                ScopeKind::Role => Scope::new(ScopeKind::Role, "a/b"),
                ScopeKind::RoleUser => Scope::role_user("a/b", &name),
                kind @ (ScopeKind::Partition | ScopeKind::Qos | ScopeKind::User) => {
                    Scope::new(*kind, &name)
                }
            };
            let mut next = policy.clone();
            next.table(scope).set(key, value);
            if next.validate().is_empty() {
                policy = next;
            }
        }
        let text = render(&policy);
        prop_assert_eq!(parse(&text).map(|it| it.policy), Ok(policy), "{}", text);
    }
}
