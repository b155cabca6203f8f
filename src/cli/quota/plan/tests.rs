use super::request::{Guarantees, apply_moves};
use super::*;

fn guarantees(roles: &[(&str, Option<u64>)]) -> Guarantees {
    let cpu = mete_model::quota::Kind::Cpu;
    let roles = roles.iter();
    roles
        .map(|(path, amount)| {
            let amounts = amount.iter().map(|cpus| (cpu.clone(), cpus * 1000));
            ((*path).to_owned(), amounts.collect())
        })
        .collect()
}

fn moves(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// `ml=32` for each role that changes, in whole CPUs.
fn after(roles: &[(&str, Option<u64>)], line: &str) -> Result<Vec<String>, CliError> {
    let changes = apply_moves(guarantees(roles), &moves(line))?;
    let shown = changes.iter().map(|(path, amounts)| {
        let amount = amounts.values().flatten().sum::<u64>();
        format!("{path}={}", amount / 1000)
    });
    Ok(shown.collect())
}

#[test]
fn move_updates_explicit_ancestor_guarantees() {
    let roles = [
        ("ml", Some(40)),
        ("ml/lab", Some(8)),
        ("ml/vision", Some(16)),
        ("web", None),
        ("web/shop", None),
    ];
    let result_of = |line| after(&roles, line).expect(line);
    assert_eq!(
        result_of("cpu=8 ml/lab ml/vision"),
        ["ml/lab=0", "ml/vision=24"]
    );
    assert_eq!(
        result_of("cpu=8 ml/lab web/shop"),
        ["ml=32", "ml/lab=0", "web/shop=8"]
    );
    assert_eq!(
        result_of("cpu=4 ml/lab web cpu=4 ml/lab ml/vision"),
        ["ml=36", "ml/lab=0", "ml/vision=20", "web=4"]
    );
    let refusal = after(&roles, "cpu=9 ml/lab web").expect_err("too much");
    assert!(refusal.message.contains("is guaranteed 8 cpu"), "{refusal}");
    assert!(after(&roles, "cpu=1 ml/lab gone").is_err_and(|error| error.is(Code::NotFound)));
    assert!(after(&roles, "cpu=none ml/lab web").is_err());
}

fn reclaim(task: &str) -> PlannedReclaim {
    PlannedReclaim {
        framework: "batch".to_owned(),
        run: Some(types::Run {
            task: task.to_owned(),
            attempt: 1,
        }),
        role: "ml/nlp".to_owned(),
        job: "bert-7".to_owned(),
        resources: Some(types::Resources {
            cpu_milli: 4000,
            ..types::Resources::default()
        }),
        makes_room_for: "batch/train-41".to_owned(),
        grace_ms: 30_000,
        ..PlannedReclaim::default()
    }
}

#[test]
fn preemptions_are_summed_per_job() {
    let plan = RolePlan {
        id: "p-3-1".to_owned(),
        edits: vec![RoleEdit {
            path: "ml/vision".to_owned(),
            after: Some(types::RoleQuota::default()),
            ..RoleEdit::default()
        }],
        reclaims: vec![reclaim("a"), reclaim("b")],
        reclaims_total: 2,
        ..RolePlan::default()
    };
    let text = text(&plan, &forecast(&plan, &[]));
    let line = "batch/bert-7  2 tasks of ml/nlp, 8 cpu   grace 30s   for batch/train-41";
    assert!(text.contains(line), "{text}");
    assert!(text.contains("mete quota apply --plan p-3-1"), "{text}");
    assert_eq!(QuotaPlanView::new(&plan).reclaims[1].task, "b#1");
}

#[test]
fn empty_plan_prints_no_changes() {
    let text = text(&RolePlan::default(), "");
    assert!(text.contains("no changes"), "{text}");
    assert!(!text.contains("apply"), "{text}");
}

#[test]
fn warns_of_fair_share() {
    let role = |path: &str, used, target, waiting| RoleOutlook {
        path: path.to_owned(),
        before: Vec::new(),
        after: vec![RoleNumbers {
            kind: "cpu".to_owned(),
            used,
            target,
            waiting,
            ..RoleNumbers::default()
        }],
    };
    let mut fair = types::RoleQuota::default();
    fair.set_reclaim(types::ReclaimPolicy::Fair);
    let mut plan = RolePlan {
        edits: vec![RoleEdit {
            path: "web".to_owned(),
            after: Some(fair),
            ..RoleEdit::default()
        }],
        roles: vec![
            role("ml", 4000, 1000, 0),
            role("ml/lab", 4000, 1000, 0),
            role("web", 0, 3000, 3000),
        ],
        ..RolePlan::default()
    };
    let line = "ml/lab  uses 4 cpu, above its target of 1 cpu, while web waits";
    assert_eq!(above_target(&plan, &[]), [line]);
    let shown = text(&plan, &forecast(&plan, &[]));
    assert!(
        shown.contains(line) && !shown.contains("no task"),
        "{shown}"
    );

    let web = plan.roles.pop().expect("a role");
    let unchanged = [Role {
        path: web.path,
        numbers: web.after,
        ..Role::default()
    }];
    assert_eq!(above_target(&plan, &unchanged), [line]);

    let quota = plan.edits[0].after.insert(types::RoleQuota::default());
    quota.set_reclaim(types::ReclaimPolicy::Guarantee);
    assert!(above_target(&plan, &unchanged).is_empty());
    assert!(text(&plan, &forecast(&plan, &[])).contains("no task would be preempted"));
}
