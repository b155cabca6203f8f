//! Tests the rules of sharing over hours and days, on two nodes of 8 GPUs.

use mete_model::Span;
use mete_replay::report::ReplayView;

use crate::results::replay;

const NODES: &str = "nodes.n = { count = 2, cpus = 16, gpus = 8 }\n";
const TWO_OWNERS: &str = "roles.a.guarantee.gpu = 8\nroles.b.guarantee.gpu = 8\n";

/// The mean wait and the preemptions of a user's jobs.
fn fate(report: &ReplayView, user: &str) -> (Span, usize) {
    let row = report.users.iter().find(|it| it.name == user);
    let row = row.expect("the user has jobs");
    let wait = row.wait.mean_ms.expect("they have started");
    (Span(wait), row.preemptions)
}

#[test]
fn later_loan_goes_before_owned_job() {
    let jobs = "submit,runtime,user,role,gpus\n0,100h,old,a,4\n96h,1h,loan,a,8\n5765m,1h,back,b,8";
    let report = replay(&[NODES, TWO_OWNERS], jobs);
    assert_eq!(fate(&report, "old").1, 0);
    assert_eq!(fate(&report, "loan").1, 1);
    assert_eq!(fate(&report, "back").0, Span::seconds(30));
}

#[test]
fn gang_does_not_protect_loan() {
    let jobs = "submit,runtime,user,role,gpus\n0,72h,gang,a,16\n1m,1h,back,b,4";
    let report = replay(&[NODES, TWO_OWNERS], jobs);
    assert_eq!(fate(&report, "back").0, Span::seconds(30));
}

#[test]
fn fair_share_spares_role_within_target() {
    let jobs = "submit,runtime,user,role,gpus\n0,100h,long,a,2\n72h,10m,wide,b,16";
    assert_eq!(replay(&[NODES], jobs).total.preemptions, 0);
}

#[test]
fn room_that_owner_cannot_use_is_lent() {
    let jobs = "submit,runtime,user,role,gpus\n0,100h,long,b,8\n1m,1h,gang,b,16\n22m,10m,guest,a,4";
    for child in ["", "roles.\"b/idle\".weight = 2\n"] {
        let report = replay(&[NODES, "roles.b.guarantee.gpu = 16\n", child], jobs);
        assert_eq!(fate(&report, "guest"), (Span::ZERO, 0), "{child}");
    }
}

#[test]
fn drain_pauses_and_succeeds_later() {
    let jobs = "submit,runtime,user,role,gpus\n0,5h,long,a,8\n1m,1h,gang,a,16\n\
                11m,1m,early,a,4\n41m,1m,second,a,4\n1h,1m,between,a,4";
    let report = replay(&[NODES], jobs);
    let minutes = |user| fate(&report, user).0.0 / Span::minutes(1).0;
    assert_eq!(
        ["early", "second", "between", "gang"].map(minutes),
        [20, 10, 0, 299]
    );
}

#[test]
fn wide_gang_leaves_room_for_other_owner() {
    let mut jobs = "submit,runtime,user,role,gpus,time_limit\n3h,2h,wide,a,24,2h\n".to_owned();
    for at in (0..600).step_by(40) {
        jobs += &format!("{at}m,170m,sa,a,2,3h\n{}m,130m,sb,b,2,3h\n", at + 7);
    }
    let nodes = "nodes.n = { count = 4, cpus = 64, gpus = 8 }\n";
    let report = replay(&[nodes, TWO_OWNERS], &jobs);
    let (wait, preemptions) = fate(&report, "wide");
    assert!(wait <= Span::minutes(200), "{wait}");
    assert_eq!((preemptions, fate(&report, "sb")), (0, (Span::ZERO, 0)));
}
