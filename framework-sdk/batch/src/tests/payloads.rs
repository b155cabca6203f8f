//! Tests of shared environments and scripts.

use super::*;

fn with_environment(variables: usize, value: &str) -> wire::JobSpec {
    let variable = |it| (format!("VARIABLE_{it}"), value.repeat(100));
    wire::JobSpec {
        environment: (0..variables).map(variable).collect(),
        script: format!("#!/bin/sh\n{}", "echo\n".repeat(100)).into(),
        ..spec("", 0)
    }
}

fn bytes(stored: &BTreeMap<Vec<u8>, Vec<u8>>) -> usize {
    stored.iter().map(|it| it.0.len() + it.1.len()).sum()
}

#[test]
fn similar_jobs_share_bytes() {
    let (mut queue, mut stored) = (Queue::new(), BTreeMap::new());
    for directory in 0..100 {
        let mut spec = with_environment(600, "a");
        spec.environment
            .insert("PWD".to_owned(), format!("/data/{}", directory % 50));
        add_job(&mut queue, spec);
    }
    store(&mut stored, &mut queue);
    assert!(bytes(&stored) < 100_000, "{}", bytes(&stored));
}

#[test]
fn last_job_frees_payload() {
    let (mut queue, mut stored) = (Queue::new(), BTreeMap::new());
    let names = [(); 2].map(|()| add_job(&mut queue, with_environment(600, "a")));
    for (name, is_kept) in names.iter().zip([true, false]) {
        queue = reloaded(&mut stored, &mut queue);
        queue.cancel(name, false, NOW).expect("cancelled");
        queue.forget_oldest();
        store(&mut stored, &mut queue);
        assert_eq!(bytes(&stored) > 60_000, is_kept);
    }
    assert_eq!((stored.len(), queue.status().store_bytes), (0, 0));
}

#[test]
fn long_script_is_split() {
    let long = wire::JobSpec {
        script: "echo é\n".repeat(90_000).into(),
        ..spec("", 0)
    };
    let (mut stored, (mut queue, name)) = (BTreeMap::new(), queue_for(long.clone()));
    let queue = reloaded(&mut stored, &mut queue);
    assert!(stored.values().all(|it| it.len() < 256 << 10));
    assert!(queue.find(&name).expect("the job").full_spec().script == long.script);
}

#[test]
fn missing_payload_stops_loading() {
    let (mut queue, _) = queue_for(with_environment(600, "a"));
    let mut stored = BTreeMap::new();
    store(&mut stored, &mut queue);
    let stored: Vec<_> = stored.into_iter().skip(1).collect();
    let fault = records::read(&stored).expect_err("incomplete");
    assert!(fault.ends_with("script is missing"), "{fault}");
}

#[test]
fn store_loads_after_any_write() {
    let (mut queue, mut stored) = (Queue::new(), BTreeMap::new());
    let mut writes = records::Writes::default();
    for round in 0..3 {
        let spec = wire::JobSpec {
            array: "0-5000".to_owned(),
            ..with_environment(10, &round.to_string())
        };
        queue.forget_oldest();
        let name = add_job(&mut queue, spec);
        queue.cancel(&name, false, NOW).expect("cancelled");
        writes.merge(queue.take_writes());
        while !writes.is_empty() {
            let (before, (part, _)) = (writes.clone(), writes.part(1));
            writes.written(part);
            for key in &before.deletes[..before.deletes.len() - writes.deletes.len()] {
                stored.remove(key);
            }
            stored.extend(before.puts[..before.puts.len() - writes.puts.len()].to_vec());
            let list: Vec<_> = stored.clone().into_iter().collect();
            records::read(&list_of(&list, "job/")).expect("a whole queue");
        }
    }
}

proptest! {
    #[test]
    fn spec_comes_back_whole(
        jobs in prop::collection::vec((0_usize..30, 0_usize..30, 0_usize..400), 1..8),
    ) {
        let (mut queue, mut specs) = (Queue::new(), Vec::new());
        for (variables, changed, length) in jobs {
            let mut spec = with_environment(variables, "a");
            spec.environment.insert(format!("VARIABLE_{changed}"), "b".repeat(length));
            specs.push((add_job(&mut queue, spec.clone()), spec));
        }
        let queue = reloaded(&mut BTreeMap::new(), &mut queue);
        for (name, spec) in specs {
            let full = queue.find(&name).expect("the job").full_spec();
            prop_assert_eq!((&full.environment, &full.script), (&spec.environment, &spec.script));
        }
    }
}
