use mete_proto::batch::v1::{JobState, SlurmRequest};
use mete_sdk::model::{Bytes, MilliCpu, Resources, StatusSource, Timestamp};
use mete_sdk::{Code, TaskPhase, TaskUpdate};

use super::inventory::Node;
use super::*;
use crate::job::element::Attempt;
use crate::queue::Queue;
use crate::records;

fn spec(given: SlurmRequest) -> JobSpec {
    JobSpec {
        name: "sim".to_owned(),
        command: vec!["true".to_owned()],
        slurm: Some(given),
        slurm_names: true,
        ..JobSpec::default()
    }
}

proptest::proptest! {
    #[test]
    fn layout_exists_when_tasks_fit(
        cpus in proptest::collection::vec(1_u32..9, 1..8),
        (tasks, cpus_per_task, min_nodes) in (5_u32..20, 1_u32..4, 0_u32..5),
        exclusive: bool,
    ) {
        let nodes = cpus.iter().enumerate().map(|(at, cpus)| Node {
            name: at.to_string(),
            total: Resources { cpu: MilliCpu(u64::from(*cpus) * 1000), memory: Bytes(1 << 30), ..Resources::default() },
            ..Node::default()
        });
        let spec = spec(SlurmRequest { tasks, cpus_per_task, min_nodes, exclusive, ..SlurmRequest::default() });
        let request = Request::of(&spec).expect("valid").expect("a request");
        let layout = Layout::plan(&request, &nodes.collect::<Vec<_>>(), Basis::All);
        let mut capacities: Vec<u32> = cpus.iter().map(|it| it / cpus_per_task).filter(|it| *it > 0).collect();
        capacities.sort_unstable();
        let count = if min_nodes == 0 { capacities.len() } else { min_nodes as usize };
        let fits = count <= capacities.len() && capacities.iter().rev().take(count).sum::<u32>() >= tasks;
        assert_eq!(layout.is_some(), fits);
        let (mut placed, mut seen) = (0, std::collections::BTreeSet::new());
        for group in layout.iter().flat_map(|it| &it.groups) {
            let taken = whole_units(group.shape.cpu.0);
            for node_tasks in group.tasks.iter().flatten() {
                assert!((1..=taken / cpus_per_task).contains(node_tasks));
                placed += node_tasks;
            }
            for name in &group.nodes {
                let has = cpus[name.parse::<usize>().expect("a number")];
                assert!(seen.insert(name) && (has == taken || (has > taken && !exclusive)));
            }
        }
        assert_eq!(placed, if fits { tasks } else { 0 });
    }
}

#[test]
fn attempt_ends_with_last_run() {
    let done = (TaskPhase::Finished, None);
    let failed = (TaskPhase::Failed, Some(Code::ExitCode));
    let killed = (TaskPhase::Killed, Some(Code::KilledByFramework));
    let lost = (TaskPhase::Lost, Some(Code::NodeUnreachable));
    let rebooted = (TaskPhase::Lost, Some(Code::NodeRebooted));
    for (ends, state) in [
        ([(0, done), (1, lost)], JobState::Completed),
        ([(1, rebooted), (0, done)], JobState::Completed),
        ([(1, rebooted), (0, killed)], JobState::Pending),
        ([(0, failed), (1, killed)], JobState::Failed),
        ([(0, failed), (1, lost)], JobState::Pending),
        ([(1, lost), (0, done)], JobState::Pending),
        ([(1, failed), (0, killed)], JobState::Failed),
    ] {
        let mut queue = Queue::new();
        queue
            .submit(spec(SlurmRequest::default()), String::new(), Timestamp(0))
            .expect("a job");
        let attempt = Attempt {
            nodes: vec![AllocatedNode::default(); 2],
            ..Attempt::default()
        };
        let first = queue.start_next("sim-1", attempt).expect("a start").run;
        for (at, (rank, (phase, reason))) in (1..).zip(ends) {
            assert_eq!(queue.find("1").expect("the job").state(), JobState::Running);
            let run = run_at(&first, rank).expect("a run");
            let update = TaskUpdate {
                task: run.task.clone(),
                attempt: 1,
                sequence: 1,
                phase,
                reason,
                message: String::new(),
                source: StatusSource::Agent,
                at: Timestamp(at),
                exit: None,
                usage: None,
                coalesced: false,
                agent: None,
                claim: None,
                details: Default::default(),
            };
            queue.update(&update, update.at);
            assert_eq!(queue.endings.awaits_companions(&run), at == 1);
        }
        assert_eq!(
            queue.take_kills(),
            Vec::from_iter(run_at(&first, ends[1].0))
        );
        assert_eq!(queue.find("1").expect("the job").state(), state, "{ends:?}");
    }
}

#[test]
fn stored_request_hides_shape() {
    let spec = JobSpec {
        shape: Some(Shape::default()),
        ..spec(SlurmRequest::default())
    };
    let job = Job::new(1, spec, String::new(), Timestamp(0)).expect("a job");
    let stored = records::job(&job);
    let record: mete_proto::batch::v1::JobRecord =
        prost::Message::decode(&stored.1[..]).expect("a record");
    assert_eq!(record.spec.expect("a spec").shape, None);
    assert_eq!(
        records::read(&[stored]).expect("readable")[0].spec,
        job.spec
    );
}

#[test]
fn any_unreachable_node_marks_attempt() {
    let mut queue = Queue::new();
    let job = queue.submit(spec(SlurmRequest::default()), String::new(), Timestamp(0));
    let name = job.expect("a job").name;
    let node = |name: &str| AllocatedNode {
        node: name.to_owned(),
        ..AllocatedNode::default()
    };
    let attempt = Attempt {
        nodes: ["a", "b", "c"].map(node).into(),
        ..Attempt::default()
    };
    let first = queue.start_next(&name, attempt).expect("a start").run;
    for (rank, is_unreachable, expected) in [
        (2, true, Some("c")),
        (1, true, Some("b")),
        (1, false, Some("c")),
        (2, false, None),
    ] {
        queue.set_unreachable(&run_at(&first, rank).expect("a run"), is_unreachable);
        assert_eq!(
            crate::queue::unreachable_node(queue.table(), &name),
            expected
        );
    }
}
