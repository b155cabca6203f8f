//! The wait that a job's claim states.

use mete_model::terms::JobTerms;
use mete_model::{Claim, Span, Terms, Timestamp};
use mete_state::{Command, SCHEDULER_LEVEL, Stamped, State};

use crate::support::{framework_id, new_framework, role, set_role, unnumbered};

/// Declares a job that has waited since 1,000 ms, at each of these times. Returns its stored wait.
fn wait(level: u32, times: &[u64]) -> Span {
    let mut job = JobTerms::default();
    (job.waited, job.waiting_since) = (Span(5), Some(Timestamp(1_000)));
    let claim = |count| Claim {
        id: "job".parse().expect("an id"),
        role: role("a"),
        shape: mete_model::Shape {
            cpu: mete_model::MilliCpu(1_000),
            ..Default::default()
        },
        count,
        priority: 0,
        labels: Default::default(),
        expected_runtime: None,
        terms: Terms::default().with_job(Some(job.clone())),
    };
    let setup = [
        Command::RaiseLevel { level },
        set_role("a"),
        Command::Subscribe(new_framework(1, &["a"])),
    ];
    let updates = (1_u32..).zip(times).map(|(version, at)| {
        let update = Command::UpdateDemand {
            caller: unnumbered(framework_id(1), 1),
            version: version.into(),
            upsert: vec![claim(version)],
            remove: Vec::new(),
        };
        (*at, update)
    });
    let mut state = State::default();
    for (index, (at, command)) in (1..).zip(setup.map(|it| (0, it)).into_iter().chain(updates)) {
        let at = Timestamp(at);
        state
            .apply(index, &Stamped { at, command })
            .expect("it applies");
    }
    let record = state.claims(framework_id(1)).next().expect("the claim");
    let stored = record.claim.terms.job().expect("its job terms");
    assert_eq!(stored.waiting_since, None);
    stored.waited
}

#[test]
fn wait_includes_the_time_of_the_call() {
    assert_eq!(wait(SCHEDULER_LEVEL, &[1_040]), Span(40));
    assert_eq!(wait(SCHEDULER_LEVEL, &[1_040, 9_000]), Span(40));
    assert_eq!(wait(SCHEDULER_LEVEL, &[900]), Span::ZERO);
    assert_eq!(wait(SCHEDULER_LEVEL - 1, &[1_040]), Span(5));
}
