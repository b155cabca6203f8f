//! Plans for a node whose sizes are given in CPUs.

use mete_proto::admin::v1::TaskUsage;
use mete_proto::types::v1::Resources;
use serde_json::{Value, json};

use super::*;

fn cpus(count: u64) -> Size {
    Size {
        cpu: count * 1000,
        memory: count << 30,
    }
}

fn agent(owned: u64, borrowed: u64) -> Agent {
    let resources = |count| Resources {
        cpu_milli: cpus(count).cpu,
        memory_bytes: cpus(count).memory,
        ..Resources::default()
    };
    let usage = TaskUsage {
        tasks: u32::from(owned + borrowed > 0),
        owned: Some(resources(owned)),
        borrowed: Some(resources(borrowed)),
    };
    Agent {
        task_usage: Some(Box::new(usage)),
        ..Agent::default()
    }
}

fn placeholder(tier: &str, count: u64) -> Value {
    let container = super::super::object::sized_container(cpus(count));
    let mut metadata = super::super::object::marks(tier == "owned")["metadata"].take();
    (metadata["uid"], metadata["namespace"]) = (tier.into(), "mete-system".into());
    metadata["labels"]["mete/placeholder"] = tier.into();
    metadata["annotations"]
        .as_object_mut()
        .expect("a map")
        .retain(|_, it| !it.is_null());
    json!({
        "status": { "startTime": "2026-01-01T00:00:00Z" },
        "metadata": metadata,
        "spec": { "containers": [container] },
    })
}

fn evicted(count: u64) -> Value {
    let mut pod = placeholder("owned", count);
    pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    pod["metadata"]["deletionGracePeriodSeconds"] = 50.into();
    pod
}

fn pods(all: &[Value]) -> Vec<Arc<Pod>> {
    serde_json::from_value(all.into()).expect("pods")
}

fn node<'a>(pods: &'a [Arc<Pod>], agent: &'a Agent, room: u64) -> Observed<'a> {
    Observed {
        pods,
        agent: Some(agent),
        is_cordoned: false,
        room: cpus(room),
        nominated: Size::default(),
        dead: Box::leak(Box::default()),
    }
}

fn steps(plan: &Plan) -> Vec<String> {
    let describe = |step: &Step| match step {
        Step::Create(tier) => format!("create {tier:?}"),
        Step::Mark(pod, holds) => format!("mark {} {holds}", uid_of(pod)),
        Step::Resize(pod, size) => format!("resize {} {}", uid_of(pod), size.cpu),
        Step::Delete(pod) => format!("delete {}", uid_of(pod)),
    };
    plan.steps.iter().map(describe).collect()
}

fn first_plan(node: &Observed<'_>) -> Plan {
    Planner::default().plan(node, Instant::now())
}

#[test]
fn pods_take_the_borrowed_room_first() {
    let (pods, agent) = (
        pods(&[placeholder("owned", 2), placeholder("borrowed", 4)]),
        agent(2, 4),
    );
    assert!(first_plan(&node(&pods, &agent, 6)).steps.is_empty());
    let plan = first_plan(&node(&pods, &agent, 3));
    assert_eq!(steps(&plan), ["resize borrowed 1000"]);
    assert_eq!(plan.shown, cpus(6));
}

#[test]
fn grows_only_when_admitted_and_frozen() {
    let next = |pod: &Value| {
        steps(&first_plan(&node(
            &pods(std::slice::from_ref(pod)),
            &agent(2, 0),
            4,
        )))
    };
    let mut pod = placeholder("owned", 0);
    assert_eq!(next(&pod), ["resize owned 2000"]);
    pod["metadata"]["labels"] = json!({ "mete/placeholder": "owned" });
    assert_eq!(next(&pod), ["mark owned true"]);
    pod["status"] = json!({});
    assert!(next(&pod).is_empty());
}

#[test]
fn idle_node_is_left_to_autoscalers() {
    let (pods, agent) = (pods(&[placeholder("owned", 1)]), agent(0, 0));
    assert_eq!(
        steps(&first_plan(&node(&pods, &agent, 4))),
        ["mark owned false"]
    );
}

#[test]
fn leaves_room_for_a_preemptor() {
    let (pods, agent) = (pods(&[placeholder("owned", 2)]), agent(2, 4));
    let plan = |nominated| {
        first_plan(&Observed {
            nominated: cpus(nominated),
            ..node(&pods, &agent, 6)
        })
    };
    assert_eq!(steps(&plan(3)), ["create Borrowed"]);
    assert!(plan(6).steps.is_empty());
}

#[test]
fn pod_that_the_kubelet_counts_gets_a_successor() {
    let (mut old, mut new, agent) = (
        placeholder("owned", 4),
        placeholder("owned", 4),
        agent(4, 0),
    );
    old["metadata"]["labels"] = json!({ "mete/placeholder": "owned" });
    new["metadata"]["uid"] = "new".into();
    assert_eq!(
        steps(&first_plan(&node(&pods(&[old.clone()]), &agent, 0))),
        ["create Owned"]
    );
    assert_eq!(
        steps(&first_plan(&node(&pods(&[old, new]), &agent, 0))),
        ["delete owned"]
    );
}

#[test]
fn evicted_pod_stays_until_drained() {
    let (pods, start) = (pods(&[evicted(1)]), Instant::now());
    let plan = |owned, drain_deadline_ms, is_cordoned| {
        let agent = Agent {
            drain_deadline_ms,
            ..agent(owned, 0)
        };
        let node = Observed {
            is_cordoned,
            ..node(&pods, &agent, 4)
        };
        let mut planner = Planner::default();
        assert_eq!(planner.plan(&node, start).shown, cpus(1));
        let plan = planner.plan(&node, start + CORDON_LAG);
        (plan.steps.len(), plan.drain_grace)
    };
    let waits = (0, Some(Duration::from_secs(20)));
    assert_eq!([plan(1, Some(1), true), plan(0, None, true)], [waits; 2]);
    assert_eq!(plan(0, Some(1), true), (1, None));
}

#[test]
fn successor_holds_the_room_first() {
    let plan = |successor: &[Value]| {
        let (pods, agent) = (pods(&[&[evicted(4)], successor].concat()), agent(4, 0));
        let (mut planner, start) = (Planner::default(), Instant::now());
        planner.plan(&node(&pods, &agent, 4), start);
        steps(&planner.plan(&node(&pods, &agent, 4), start + CORDON_LAG))
    };
    let successor = |count, status| {
        let mut pod = placeholder("owned", count);
        pod["metadata"]["uid"] = "new".into();
        pod["status"] = status;
        [pod]
    };
    let admitted = json!({ "startTime": "2026-01-01T00:00:00Z" });
    assert_eq!(plan(&[]), ["create Owned"]);
    assert!(plan(&successor(0, json!({}))).is_empty());
    assert_eq!(plan(&successor(0, admitted.clone())), ["resize new 4000"]);
    assert_eq!(plan(&successor(4, admitted)), ["delete owned"]);
}

#[test]
fn cordoned_node_shows_its_tasks() {
    let plan = |pods: &[Arc<Pod>], agent: &Agent| {
        steps(&first_plan(&Observed {
            is_cordoned: true,
            ..node(pods, agent, 4)
        }))
    };
    assert!(plan(&[], &agent(0, 0)).is_empty());
    let owned = pods(&[placeholder("owned", 1)]);
    assert_eq!(plan(&owned, &agent(1, 2)), ["create Borrowed"]);
}
