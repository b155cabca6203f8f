//! A role's budget holds its pods back, and they spend it.

use serde_json::json;

use crate::kubernetes::stage::{Stage, condition, container, pod};
use crate::support::control_plane::OLDEST;
use crate::support::{Site, holds, until};

#[test]
fn pod_waits_for_budget_and_is_billed() {
    let Some(stage) = Stage::with_kubernetes(OLDEST, Site::new(), &["--cpus=0-1", "--memory=1GiB"])
    else {
        return;
    };
    let site = &stage.site;
    let set_budget = |time: &str| {
        let (file, policy) = (
            site.arg("policy.toml"),
            format!("roles.kubernetes.budget = '{time}'"),
        );
        std::fs::write(&file, policy).expect("a file");
        site.mete(&["policy", "apply", "-f", &file, "--yes"]).done();
    };
    let balance = |key: &str| {
        site.json(&["policy", "budgets", "--all"]).one()[key]
            .as_u64()
            .expect("a number")
    };
    set_budget("29m");
    let half = json!({ "requests": { "cpu": "500m" } });
    stage
        .plane
        .apply(&pod("web", &[container("main", "", half)]).to_string());
    stage.until("pod/web", "to wait for the budget", |pod| {
        condition(pod, "PodScheduled")
            .to_string()
            .contains("budget")
    });
    assert_eq!(balance("spent_ms"), 0);

    set_budget("30m");
    stage.until_phase("pod/web", "Running");
    assert_eq!(balance("set_aside_ms"), 30 * 60_000);
    stage.delete("web");
    until("the rest to be returned", || {
        let rest = balance("set_aside_ms");
        holds(rest == 0, || rest.to_string())
    });
    assert!(balance("spent_ms") > 0);
}
