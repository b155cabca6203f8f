//! Changes to jobs: operators' decisions, maxima, and moves to another partition or QOS.

use mete_client::Caller;
use mete_client::security::wire::Rank;

use super::*;
use crate::queue::spec_for_hook;
use crate::tests::access::person;

const POLICY: &str = "
    cluster = { default_partition = 'a' }
    partitions.a = { max_time = '4h' }
    partitions.b = { max_time = '8h', nodes = 'b1' }
    partitions.closed = { allow_users = ['u2'] }
    qos = { q = {}, fixed = { users_extend_time = false } }
";
const LOCKED: &str = "cluster operator";

macro_rules! set {
    ($($field:ident: $value:expr),+) => {
        Alteration::Change(wire::Changes { $($field: $value.into(),)+ ..Default::default() })
    };
}

/// A user, and an operator of the whole cluster.
fn people() -> (Caller, Caller) {
    (person("u1", Rank::User), person("op", Rank::Admin))
}

#[test]
fn roles_operator_is_bound_by_other_tables() {
    let role = "roles.batch = { max_time = '3h', users.u1.max_time = '1h' }";
    let (mut site, (owner, admin)) = (Site::new(&format!("{POLICY}{role}")), people());
    let (operator, name) = (person("pi", Rank::Operator), site.submit(job!("")));
    assert_ne!(
        site.alter(&owner, &name, &set!(time_limit_ms: 2 * HOUR)),
        "ok"
    );
    for (caller, what, expected) in [
        (&operator, set!(time_limit_ms: 2 * HOUR), "ok"),
        (
            &operator,
            set!(time_limit_ms: 5 * HOUR),
            "role batch max_time",
        ),
        (
            &operator,
            set!(partition: text("closed")),
            "partition closed allow_users",
        ),
        (&admin, set!(held: true), "ok"),
        (&operator, set!(held: false), LOCKED),
    ] {
        assert_eq!(site.alter(caller, &name, &what), expected, "{what:?}");
    }
}

fn text(text: &str) -> String {
    text.to_owned()
}

#[test]
fn operators_hold_stands() {
    let (mut site, (owner, operator)) = (Site::new(""), people());
    let name = site.submit(job!(""));
    for (caller, what, expected) in [
        (&operator, set!(held: true), "ok"),
        (&owner, set!(held: false), LOCKED),
        (&owner, set!(held: true, owner_may_release: true), "ok"),
        (&owner, Alteration::Cancel, "ok"),
        (&owner, Alteration::Requeue, "ok"),
        (&owner, set!(held: false), LOCKED),
    ] {
        assert_eq!(site.alter(caller, &name, &what), expected, "{what:?}");
        assert!(site.job(&name).row().held_by_operator);
    }
    site.queue = reloaded(&mut BTreeMap::new(), &mut site.queue);
    assert_eq!(site.alter(&owner, &name, &set!(held: false)), LOCKED);
    site.alter(&operator, &name, &set!(held: true, owner_may_release: true));
    assert_eq!(site.alter(&owner, &name, &set!(held: false)), "ok");
}

#[test]
fn owner_cannot_undo_settings() {
    let (mut site, (owner, operator)) = (Site::new(POLICY), people());
    site.submit(job!(""));
    for (decision, undoing) in [
        (set!(priority: -5), set!(priority: -4)),
        (set!(time_limit_ms: HOUR), set!(time_limit_ms: 2 * HOUR)),
        (set!(throttle: 1_u32), set!(throttle: 0_u32)),
        (set!(begin_ms: HOUR), set!(begin_ms: 0_u64)),
        (set!(deadline_ms: 9 * HOUR), set!(deadline_ms: 0_u64)),
        (set!(retries: 1_u32), set!(retries: 2_u32)),
        (
            set!(dependency: text("afterok:1")),
            set!(dependency: text("")),
        ),
        (set!(partition: text("b")), set!(partition: text(""))),
        (set!(qos: text("q")), set!(qos: text(""))),
    ] {
        let name = site.submit(job!("", array: "0-3".into(), time_limit_ms: HOUR));
        assert_eq!(site.alter(&operator, &name, &decision), "ok");
        assert_eq!(site.alter(&owner, &name, &decision), "ok");
        assert_eq!(site.alter(&owner, &name, &undoing), LOCKED, "{undoing:?}");
        assert_eq!(site.alter(&Caller::default(), &name, &undoing), "ok");
    }
}

#[test]
fn executors_keep_lowered_priority() {
    let (mut site, (owner, operator)) = (Site::new(""), people());
    let name = site.submit(job!("", array: "0-3".into(), reuse: 1));
    let executors = site.job(&name).spec.in_session.clone();
    site.alter(&operator, &name, &set!(priority: -5));
    assert_eq!(site.alter(&owner, &executors, &set!(priority: 0)), LOCKED);
    assert_ne!(site.alter(&owner, &executors, &set!(closing: false)), "ok");
}

#[test]
fn hooks_decisions_bind_owner() {
    let (mut site, (owner, _)) = (Site::new(""), people());
    let decisions = Some(wire::OperatorDecisions {
        priority: true,
        ..Default::default()
    });
    let name =
        site.submit(job!("", array: "0-3".into(), reuse: 1, priority: -5, decisions: decisions));
    for job in [site.job(&name).spec.in_session.clone(), name] {
        assert_eq!(site.alter(&owner, &job, &set!(priority: 0)), LOCKED);
    }
}

#[test]
fn only_operators_pass_max_time() {
    let (mut site, (owner, operator)) = (Site::new(POLICY), people());
    let name = site.submit(job!("", time_limit_ms: HOUR));
    let over = "partition a max_time";
    for (caller, hours, expected) in [
        (&owner, 4, "ok"),
        (&owner, 5, over),
        (&owner, 0, over),
        (&Caller::default(), 5, over),
        (&operator, 9, "ok"),
        (&owner, 8, "ok"),
    ] {
        assert_eq!(
            site.alter(caller, &name, &set!(time_limit_ms: hours * HOUR)),
            expected
        );
    }
}

#[test]
fn extension_may_be_reserved() {
    let (mut site, (owner, operator)) = (Site::new(POLICY), people());
    let name = site.submit(job!("", qos: "fixed".into(), time_limit_ms: 3 * HOUR));
    let refused = "qos fixed users_extend_time";
    assert_eq!(
        site.alter(&owner, &name, &set!(time_limit_ms: 2 * HOUR)),
        "ok"
    );
    assert_eq!(
        site.alter(&owner, &name, &set!(time_limit_ms: 3 * HOUR)),
        refused
    );
    // Backfill has shortened the attempt.
    let shortened = Attempt {
        limit_ms: HOUR,
        ..Attempt::default()
    };
    site.queue.start_next(&name, shortened).expect("an element");
    assert_eq!(
        site.alter(&owner, &name, &set!(time_limit_ms: 2 * HOUR)),
        refused
    );
    assert_eq!(
        site.alter(&operator, &name, &set!(time_limit_ms: 3 * HOUR)),
        "ok"
    );
}

#[test]
fn move_is_admitted_again() {
    let (mut site, (owner, operator)) = (Site::new(POLICY), people());
    let name = site.submit(job!("b", array: "0-1".into()));
    for (what, expected) in [
        (set!(partition: text("a")), "partition a max_time"),
        (set!(partition: text("c")), "partition c partition"),
        (
            set!(partition: text("closed")),
            "partition closed allow_users",
        ),
        (set!(qos: text("none")), "qos none qos"),
        (set!(partition: text("a"), time_limit_ms: HOUR), "ok"),
    ] {
        assert_eq!(site.alter(&owner, &name, &what), expected);
    }
    site.start_in(&name, "a");
    let longer = set!(partition: text("b"), time_limit_ms: 8 * HOUR);
    assert_eq!(site.alter(&owner, &name, &longer), "partition a max_time");
    assert_eq!(
        site.alter(&operator, &name, &set!(partition: text("closed"))),
        "ok"
    );
    site.start_in(&name, "closed");
    assert!(
        site.alter(&operator, &name, &set!(qos: text("q")))
            .contains("has started")
    );
}

#[test]
fn executors_move_with_job() {
    let (mut site, (owner, _)) = (Site::new(POLICY), people());
    let name = site.submit(job!("a", array: "0-3".into(), reuse: 1, shape: shape(1, 1, 0)));
    let executors = site.job(&name).spec.in_session.clone();
    let before = site.job(&executors).spec.shape.clone();
    assert_ne!(
        site.alter(&owner, &executors, &set!(partition: text("b"))),
        "ok"
    );
    assert_eq!(site.alter(&owner, &name, &set!(partition: text("b"))), "ok");
    let moved = &site.job(&executors).spec;
    assert_eq!((&*moved.partition, &moved.shape), ("b", &before));
}

#[test]
fn ended_job_is_admitted_again() {
    let (mut site, (owner, _)) = (Site::new(""), people());
    let name = site.submit(sbatch!("batch"));
    site.alter(&owner, &name, &Alteration::Cancel);
    site.apply("cluster.deny_users = ['u1']");
    assert_eq!(
        site.alter(&owner, &name, &Alteration::Requeue),
        "cluster deny_users"
    );
    site.apply(POLICY);
    assert_eq!(site.alter(&owner, &name, &Alteration::Requeue), "ok");
    let row = site.job(&name).row();
    assert_eq!((&*row.partition, row.time_limit_ms), ("a", 4 * HOUR));
}

#[test]
fn running_elements_keep_qos() {
    let (mut site, (owner, operator)) = (Site::new(POLICY), people());
    let name = site.submit(job!("", array: "0-2".into(), qos: "q".into()));
    assert_eq!(site.alter(&owner, &name, &set!(qos: text("fixed"))), "ok");
    site.start_in(&name, "a");
    for caller in [&owner, &operator] {
        let refusal = site.alter(caller, &name, &set!(qos: text("q")));
        assert!(refusal.ends_with("elements runs"), "{refusal}");
    }
    assert_eq!(site.job(&name).spec.qos, "fixed");
}

#[test]
fn move_frees_no_running_element() {
    let policy = format!("partitions.c = {{ default_qos = 'q' }}{POLICY}");
    let (mut site, (owner, _)) = (Site::new(&policy), people());
    let name = site.submit(job!("a", array: "0-1".into()));
    site.start_in(&name, "a");
    let refusal = site.alter(&owner, &name, &set!(partition: text("c")));
    assert!(refusal.contains("cannot change to 'q'"), "{refusal}");
    assert_eq!(site.alter(&owner, &name, &set!(partition: text("b"))), "ok");
    let longer = set!(time_limit_ms: 8 * HOUR);
    assert_eq!(site.alter(&owner, &name, &longer), "partition a max_time");
}

#[test]
fn release_is_admitted_again() {
    let (owner, operator) = people();
    for (rule, expected) in [
        ("deny_users = ['u1']", "cluster deny_users"),
        ("max_time = '1h'", "cluster max_time"),
        ("max_job = { cpu = 1 }", "cluster max_job cpu"),
        ("max_job = { cpu = 2 }", "ok"),
    ] {
        for spec in [
            job!("", shape: shape(2, 1, 0)),
            job!("", shape: shape(2, 1, 0), array: "0-3".into(), reuse: 1),
            sbatch!("", cpus_per_task: 2),
        ] {
            let mut site = Site::new("cluster.default_time = '2h'");
            let name = site.submit(spec);
            let shape = site.job(&name).spec.shape.clone();
            site.alter(&owner, &name, &set!(held: true));
            site.apply(&format!("cluster.{rule}"));
            assert_eq!(site.alter(&owner, &name, &set!(held: false)), expected);
            assert_eq!(site.job(&name).blocked.is_none(), expected == "ok");
            assert_eq!(site.alter(&operator, &name, &set!(held: false)), "ok");
            assert_eq!(site.job(&name).spec.shape, shape);
        }
    }
}

#[test]
fn release_keeps_operators_exceptions() {
    let (mut site, (owner, operator)) = (Site::new(POLICY), people());
    for exception in [
        set!(time_limit_ms: 9 * HOUR),
        set!(partition: text("closed")),
    ] {
        let name = site.submit(job!(""));
        assert_eq!(site.alter(&operator, &name, &exception), "ok");
        site.alter(&owner, &name, &set!(held: true));
        assert_eq!(site.alter(&owner, &name, &set!(held: false)), "ok");
    }
}

#[test]
fn operators_cancellation_stands() {
    let (mut site, (owner, operator)) = (Site::new(""), people());
    let mut store = BTreeMap::new();
    let name = site.submit(job!("", array: "0-1".into()));
    site.queue = reloaded(&mut store, &mut site.queue);
    let element = format!("{name}/0");
    assert_eq!(site.alter(&operator, &element, &Alteration::Cancel), "ok");
    site.queue = reloaded(&mut store, &mut site.queue);
    for (caller, job, what, expected) in [
        (&owner, &element, Alteration::Requeue, LOCKED),
        (&owner, &name, set!(held: true), "ok"),
        (&owner, &name, set!(held: false), "ok"),
        (&owner, &name, Alteration::Cancel, "ok"),
        (&owner, &name, Alteration::Requeue, LOCKED),
        (&operator, &name, Alteration::Requeue, "ok"),
    ] {
        assert_eq!(site.alter(caller, job, &what), expected, "{what:?}");
    }
}

#[test]
fn set_retries_allow_requeue() {
    let (mut site, (owner, operator)) = (Site::new(""), people());
    let name = site.submit(job!(""));
    site.alter(&operator, &name, &set!(retries: 1_u32));
    site.alter(&owner, &name, &Alteration::Cancel);
    assert_eq!(site.alter(&owner, &name, &Alteration::Requeue), "ok");
}

#[test]
fn moved_job_shrinks_again() {
    for rule in ["whole_nodes = true", "max_memory_per_cpu = '1GiB'"] {
        let policy = format!("partitions.large = {{ {rule} }}{POLICY}");
        let (mut site, (owner, _)) = (Site::new(&policy), people());
        let name = site.submit(job!("large", shape: shape(1, 4, 0)));
        assert_eq!(site.job(&name).spec.shape, shape(4, 4, 0));
        assert_eq!(site.alter(&owner, &name, &set!(partition: text("b"))), "ok");
        let spec = &site.job(&name).spec;
        assert_eq!((&spec.shape, &spec.constraints), (&shape(1, 4, 0), &None));
    }
}

#[test]
fn hook_sees_users_changes() {
    let (mut site, (owner, operator)) = (Site::new(""), people());
    let name = site.submit(sbatch!("", comment: text("project 1")));
    let changes = wire::Changes {
        comment: Some(String::new()),
        ..Default::default()
    };
    let seen = |caller| spec_for_hook(site.queue.table(), caller, &name, &changes)?.slurm;
    assert_eq!(seen(&owner).expect("a request").comment, "");
    assert_eq!(seen(&operator), None);
}
