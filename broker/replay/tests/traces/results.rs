//! Reports whose figures follow from the comments.

use mete_cli::output::view::to_json;
use mete_model::Span;
use mete_replay::report::ReplayView;
use mete_replay::{Pace, engine};
use serde_json::json;

use crate::{cluster, trace};

const NODE: &str = "nodes.n = { cpus = 16, gpus = 8 }\n";
const OWNER: &str = "[roles.owner]\nguarantee = { gpu = '100%' }\ngrace = '10m'\n";

pub(crate) fn replay(tables: &[&str], jobs: &str) -> ReplayView {
    let trace = trace(jobs);
    let schedule = engine::replay(&trace.jobs, &cluster(&tables.concat()), Pace::Skip);
    ReplayView::new("jobs", &trace, &schedule.expect("a schedule"))
}

pub(crate) fn outcomes(report: &ReplayView) -> Vec<String> {
    let outcomes = report.not_completed.iter();
    outcomes
        .map(|it| format!("{} {} {}", it.jobs, it.outcome, it.reason))
        .collect()
}

#[test]
fn waits_and_utilization() {
    // They run from 0 to 100, 150 and 200 s, and use 1,400 of 1,600 GPU-seconds.
    let jobs = "submit,runtime,user,role,gpus\n0,100,u1,lab,8\n10,50,u2,lab,8\n20,50,u1,lab,4";
    let report = replay(&[NODE], jobs);
    assert_eq!((report.completed, report.duration_ms), (3, 200_000));
    assert_eq!(
        to_json(&report.roles[0].wait),
        json!({ "jobs": 3, "mean_ms": 73_333, "p50_ms": 90_000, "p99_ms": 130_000 })
    );
    let users: Vec<_> = report
        .users
        .iter()
        .map(|it| (it.name.as_str(), it.wait.mean_ms))
        .collect();
    assert_eq!(users, [("u1", Some(65_000)), ("u2", Some(90_000))]);
    assert_eq!(report.total.owner_wait.jobs, 0);
    assert_eq!(report.resources[0].utilization, 0.875);
    assert_eq!(report.warnings, [""; 0]);
    assert!(report.text().expect("a text").contains("87.5%"));
}

#[test]
fn preemption_loses_work() {
    // The guest loses an hour on 8 GPUs. The owner's second job
    // exceeds the guarantee when it arrives. The guest waits for both.
    let jobs = "submit,runtime,role,gpus\n0,2h,guest,8\n50m,1h,owner,8\n70m,1h,owner,8";
    let report = replay(&[NODE, OWNER], jobs);
    let total = &report.total;
    assert_eq!(
        (total.owner_wait.jobs, total.owner_wait.p99_ms),
        (1, Some(600_000))
    );
    assert_eq!((total.preemptions, total.late_returns), (1, 0));
    let rules: Vec<_> = report
        .rules
        .iter()
        .map(|it| (it.name.as_str(), it.preemptions, &it.lost_hours))
        .collect();
    assert_eq!(rules, [("R1", 1, &total.lost_hours)]);
    assert_eq!(report.roles[0].lost_hours["gpu"], 8.0);
    assert_eq!(report.roles[0].wait.mean_ms, Some(7_200_000));
    let gpus = &report.resources[0];
    assert_eq!((gpus.utilization, gpus.useful_utilization), (1.0, 0.8));
    assert!(report.warnings.concat().ends_with("own nothing: guest"));
}

#[test]
fn lost_attempts_count_as_delay() {
    // The guest is preempted after 1h, 3h and 2h, and each time waits for the owner's hour.
    let jobs = "submit,runtime,user,role,gpus\n0,4h,u1,guest,8\n\
        50m,1h,u2,owner,8\n290m,1h,u2,owner,8\n470m,1h,u2,owner,8";
    let report = replay(&[NODE, OWNER], jobs);
    let minutes = |ms: Option<u64>| ms.map(|it| it / 60_000);
    let guest = &report.roles[0];
    assert_eq!(minutes(guest.wait.mean_ms), Some(180));
    assert_eq!(minutes(guest.delay.mean_ms), Some(540));
    assert_eq!((guest.preemptions, guest.owned_preempted), (3, 0));
    let losses = report.largest_losses.iter().map(|it| {
        let times = [it.preempted_ms, it.ran_ms].map(|ms| (ms + 30_000) / 60_000);
        (it.user.as_str(), times, it.lost_hours["gpu"].round())
    });
    assert_eq!(
        losses.collect::<Vec<_>>(),
        [
            ("u1", [300, 180], 24.0),
            ("u1", [480, 120], 16.0),
            ("u1", [60, 60], 8.0)
        ]
    );
    assert!(report.text().expect("a text").contains("24.0 gpu hours"));
}

#[test]
fn checkpoints_keep_work() {
    // The guest is preempted after 90 minutes, and waits for the owner's hour.
    let figures = |checkpoints: &str| {
        let mut trace = trace("submit,runtime,role,gpus\n0,4h,guest,8\n80m,1h,owner,8");
        trace.assume(&checkpoints.parse().expect("a share"));
        let schedule = engine::replay(&trace.jobs, &cluster(&[NODE, OWNER].concat()), Pace::Skip);
        let report = ReplayView::new("jobs", &trace, &schedule.expect("a schedule"));
        let minutes = |ms: u64| (ms + 30_000) / 60_000;
        let delay = report.roles[0].delay.mean_ms.map(minutes);
        (
            report.total.lost_hours["gpu"].round(),
            delay,
            minutes(report.duration_ms),
        )
    };
    assert_eq!(figures("0%@1h"), (12.0, Some(150), 390));
    assert_eq!(figures("1h"), (4.0, Some(90), 330));
    assert_eq!(figures("notice"), (0.0, Some(60), 300));
}

#[test]
fn suspension_keeps_work() {
    // The guest is preempted after 90 minutes. After 16 times as long, it is evicted for a job that needs its idle GPUs.
    let figures = |share: &str, more: &str| {
        let mut trace = trace(&format!(
            "submit,runtime,role,gpus\n0,4h,guest,8\n80m,{more}"
        ));
        trace.limit_suspension(share.parse().expect("a share"));
        let mut cluster = cluster(&[NODE, OWNER].concat());
        cluster.choose_suspension();
        let schedule = engine::replay(&trace.jobs, &cluster, Pace::Skip);
        let report = ReplayView::new("jobs", &trace, &schedule.expect("a schedule"));
        let minutes = (report.duration_ms + 30_000) / 60_000;
        (
            report.total.preemptions,
            report.total.lost_hours["gpu"].round(),
            minutes,
        )
    };
    assert_eq!(figures("0%", "1h,owner,8"), (1, 12.0, 390));
    assert_eq!(figures("100%", "1h,owner,8"), (1, 0.0, 300));
    assert_eq!(
        figures("100%", "3h,owner,4\n100m,1m,guest,4"),
        (1, 0.0, 421)
    );
    assert_eq!(
        figures("100%", "25h,owner,4\n100m,1m,guest,4"),
        (1, 12.0, 1830)
    );
}

#[test]
fn preempted_owned_jobs_are_counted() {
    let trace = trace("submit,runtime,role,gpus\n0,3h,guest,4\n1,3h,guest,4\n1h,1h,owner,8");
    let schedule = engine::replay(&trace.jobs, &cluster(&[NODE, OWNER].concat()), Pace::Skip);
    let mut schedule = schedule.expect("a schedule");
    // Had the guest owned what its first job holds, that job would count.
    let guarantee = schedule.jobs[0].attempts[0].held.clone();
    let guest = trace.jobs[0].role.clone();
    schedule.roles.insert(guest, (guarantee, Span::ZERO));
    let total = ReplayView::new("jobs", &trace, &schedule).total;
    assert_eq!((total.preemptions, total.owned_preempted), (2, 1));
}

#[test]
fn whole_gang_is_lost() {
    let nodes = "nodes.n = { count = 2, cpus = 16, gpus = 8 }\n";
    let jobs = "submit,runtime,role,gpus\n0,2h,guest,16\n50m,1h,owner,1";
    let report = replay(&[nodes, OWNER], jobs);
    assert_eq!((report.completed, report.total.preemptions), (2, 1));
    assert_eq!(report.resources[0].lost_hours, 16.0);
}

#[test]
fn late_return() {
    // The first of the owner's jobs waits an hour, the second only five minutes.
    let jobs = "submit,runtime,role,gpus\n0,2h,guest,8\n1h,1h,owner,4\n115m,1h,owner,4";
    let total = replay(&[NODE, OWNER, "reclaim = 'never'"], jobs).total;
    assert_eq!((total.owner_wait.jobs, total.late_returns), (2, 1));
    assert_eq!(total.owner_wait.p99_ms, Some(3_600_000));
}

#[test]
fn parent_guarantee_counts() {
    let jobs = "submit,runtime,role,gpus\n0,1h,owner/a,6\n1,1h,owner/b,4\n3h,1h,owner/b,4";
    assert_eq!(replay(&[NODE, OWNER], jobs).total.owner_wait.jobs, 2);
}

#[test]
fn every_job_is_counted() {
    let jobs = "submit,runtime,role,gpus,time_limit,no_requeue\n\
        0,2h,guest,8,,yes\n\
        0,,guest,1,,\n\
        0,1h,guest,1,9999d,\n\
        1,1h,owner,9,,\n\
        2,2h,owner,4,1h,\n\
        3,1h,owner,0.5,1h,";
    let report = replay(&[NODE, OWNER], jobs);
    assert_eq!(
        (report.jobs, report.completed, report.total.owner_wait.jobs),
        (6, 1, 2)
    );
    assert_eq!(
        outcomes(&report),
        [
            "1 refused INVALID",
            "1 skipped no run time",
            "1 stopped EVICTED",
            "1 stopped TIME_LIMIT",
            "1 unfinished INFEASIBLE"
        ]
    );
}

#[test]
fn racks_and_models() {
    let nodes = "nodes.a = { count = 2, cpus = 8, gpus = '8:a100', labels = { rack = 'r1' } }\n\
        nodes.b = { cpus = 8, gpus = '8:v100', labels = { rack = 'r2' } }";
    // The first job leaves one idle node in each rack.
    for (one_rack, wait) in [(false, 0), (true, 90_000)] {
        let jobs =
            format!("submit,runtime,gpus,gpu_model,one_rack\n0,100,8,a100,\n10,50,16,,{one_rack}");
        assert_eq!(replay(&[nodes], &jobs).total.wait.p99_ms, Some(wait));
    }
}

#[test]
fn queue_favours_light_users() {
    // By 2h, only u1 has used much. The job of u2 overtakes its job at 3h.
    let jobs = "submit,runtime,user,role,gpus\n0,1,u2,lab,8\n1,3599,u1,lab,8\n1h,2h,u1,lab,8\n\
        2h,1h,u1,lab,8\n150m,1h,u2,lab,8";
    assert_eq!(replay(&[NODE], jobs).users[1].wait.p99_ms, Some(1_800_000));
}

#[test]
fn replay_stops_at_end() {
    let mut trace = trace("submit,runtime,gpus,array\n0,1h,4,5\n2h,1h,1,");
    let end = Span::minutes(90);
    trace.truncate(end);
    let schedule = engine::replay_until(&trace.jobs, &cluster(NODE), Pace::Skip, Some(end));
    let report = ReplayView::new("jobs", &trace, &schedule.expect("a schedule"));
    assert_eq!((report.completed, report.duration_ms), (2, end.0));
    assert_eq!(report.total.used_hours["gpu"], 12.0);
    assert_eq!(
        outcomes(&report),
        [
            "1 skipped submitted after the end",
            "1 unfinished NO_CAPACITY",
            "2 unfinished still running"
        ]
    );
}

#[test]
fn excess_guarantee_is_refused() {
    let cluster = cluster(&format!("{NODE}roles.a.guarantee.gpu = 9"));
    let error = engine::replay(&trace("submit,runtime\n0,1").jobs, &cluster, Pace::Skip);
    assert!(
        error
            .expect_err("refused")
            .message
            .contains("refuses the roles")
    );
}
