//! Holds of single elements, and suspensions.

use mete_client::Caller;
use mete_client::security::wire::Rank;
use mete_sdk::model::Span;

use super::*;
use crate::queue::time_limit_targets;
use crate::tests::access::person;

fn hold(held: bool) -> Alteration {
    Alteration::Change(wire::Changes {
        held: Some(held),
        ..wire::Changes::default()
    })
}

fn started(site: &mut Site, name: &str) -> Vec<u32> {
    site.queue.tick(NOW);
    let starts = std::iter::from_fn(|| site.queue.start_next(name, Attempt::default()));
    starts.map(|it| it.index).collect()
}

#[test]
fn only_released_elements_start() {
    let (mut site, anyone) = (Site::new(""), Caller::default());
    let name = site.submit(job!("", array: "0-8:2".to_owned()));
    for (selector, held) in [("job-1", true), ("job-1/2,8", false), ("job-1/8", true)] {
        assert_eq!(site.alter(&anyone, selector, &hold(held)), "ok");
    }
    let stored = records::record(site.job(&name)).spec.expect("a spec");
    assert!(stored.conditions.is_some_and(|it| it.held));
    site.queue = reloaded(&mut BTreeMap::new(), &mut site.queue);
    assert_eq!(site.job(&name).row().held_elements, "0,4-8");
    assert_eq!(started(&mut site, &name), [2]);
    site.alter(&anyone, &name, &hold(false));
    assert_eq!(started(&mut site, &name), [0, 4, 6, 8]);
}

#[test]
fn operators_element_hold_stands() {
    let mut site = Site::new("");
    let (owner, operator) = (person("u1", Rank::User), person("op", Rank::Operator));
    site.submit(job!("", array: "0-3".to_owned()));
    site.alter(&operator, "job-1/1-2", &hold(true));
    site.alter(&operator, "job-1/2", &hold(false));
    for selector in ["job-1", "job-1/1"] {
        assert_eq!(
            site.alter(&owner, selector, &hold(false)),
            "cluster operator"
        );
    }
    assert_eq!(started(&mut site, "job-1"), [0, 2, 3]);
}

#[test]
fn attended_jobs_are_suspended_only_by_choice() {
    let with_counted = |kind: &str| {
        let amount = mete_proto::types::v1::Amount {
            kind: kind.to_owned(),
            amount: Some(1),
        };
        let mut spec = own("");
        spec.shape.get_or_insert_default().counted.push(amount);
        spec
    };
    let attached = wire::Ends {
        no_suspend: true,
        ..wire::Ends::default()
    };
    let attended = [
        job!("", terminal: true),
        job!("", stdin: true),
        job!("", ends: Some(attached)),
        with_counted("count/matlab"),
        with_counted("ports"),
        sbatch!(""),
    ];
    for (policy, is_chosen) in [("", false), ("[cluster]\nsuspend = true", true)] {
        let mut site = Site::new(policy);
        let mut is_suspendable = |spec| {
            let name = site.submit(spec);
            site.job(&name).preemption_cost().suspendable
        };
        assert!(is_suspendable(own("")));
        assert_eq!(attended.clone().map(is_suspendable), [is_chosen; 6]);
    }
}

#[test]
fn suspension_moves_time_limit() {
    let mut site = Site::new("");
    let name = site.submit(wire::JobSpec {
        time_limit_ms: HOUR,
        ..sbatch!("")
    });
    let run = site.start_in(&name, "").run;
    site.queue.update(&began(&run), NOW);
    let suspend = Alteration::Suspend(true);
    let refusal = site.alter(&person("u1", Rank::User), &name, &suspend);
    assert!(refusal.contains("only an operator"));
    site.alter(&person("op", Rank::Operator), &name, &suspend);
    let limits = |queue: &Queue| {
        time_limit_targets(
            queue.table(),
            &name,
            queue.find(&name).expect("the job").spec.time_limit_ms,
        )
        .expect("the job")
    };
    let mut queue = reloaded(&mut BTreeMap::new(), &mut site.queue);
    queue.recover(&[running(&run)], |_| Some(NOW), NOW);
    assert_eq!(limits(&queue), [(0, vec![run.clone()])].into());
    let (resume, later) = (Alteration::Suspend(false), NOW.after(Span(2 * HOUR)));
    queue.alter(&name, &resume, false, later).expect("resumed");
    assert_eq!(limits(&queue), [(3 * HOUR, vec![run])].into());
    assert!(queue.alter(&name, &resume, false, later).is_err());
}

#[test]
fn overlapping_suspensions_count_once() {
    let mut site = Site::new("");
    let name = site.submit(wire::JobSpec {
        time_limit_ms: HOUR,
        ..sbatch!("")
    });
    let run = site.start_in(&name, "").run;
    site.queue.update(&began(&run), NOW);
    site.alter(
        &person("op", Rank::Operator),
        &name,
        &Alteration::Suspend(true),
    );
    let (queue, hour) = (&mut site.queue, |count| NOW.after(Span(count * HOUR)));
    // It is preempted for the second and third of four hours, which its agent does not count.
    let mut times = mete_sdk::model::task::Suspension::default();
    for (is_suspended, at) in [(true, 1), (false, 3)] {
        times.set(is_suspended, hour(at));
        queue.note_preemptions(&run, times);
    }
    assert_eq!(
        queue.find(&name).expect("the job").suspended_ms(0, hour(4)),
        4 * HOUR
    );
    queue
        .alter(&name, &Alteration::Suspend(false), false, hour(4))
        .expect("resumed");
    let limits = time_limit_targets(
        queue.table(),
        &name,
        queue.find(&name).expect("the job").spec.time_limit_ms,
    )
    .expect("the job");
    assert_eq!(limits, [(3 * HOUR, vec![run])].into());
}
