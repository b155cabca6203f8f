//! Tests subtree defaults, owned nodes and recent usage.

use mete_model::quota::sharing::{Inheritable, Sharing};
use mete_model::quota::{Kind, ReclaimPolicy, RolePatch};
use mete_model::{Code, Span, TaskPhase, Timestamp};
use mete_state::command::Launch;
use mete_state::{
    AgentCondition, Change, ChangeRoles, Command, Outcome, SAFE_SHARING_LEVEL, SHARING_LEVEL,
};

use crate::support::{
    Cluster, admit, agent_id, framework_id, machine, new_framework, report, resources, role,
    run_id, set_role, status, task, unnumbered,
};

fn pass(cluster: &mut Cluster, command: Command) -> Outcome {
    cluster.step(command).expect("a valid command")
}

fn refusal(cluster: &mut Cluster, command: Command) -> Code {
    cluster.step(command).expect_err("a rejection").code
}

fn join(node: u128) -> Command {
    Command::AdmitAgent(admit(node, machine("b")))
}

/// Two nodes of four CPUs.
fn cluster(level: u32) -> Cluster {
    let mut cluster = Cluster::default();
    let roles = ["a", "a/x", "b"];
    let subscribe = Command::Subscribe(new_framework(1, &roles));
    let rest = [Command::RaiseLevel { level }, join(1), join(2), subscribe];
    for command in roles.map(set_role).into_iter().chain(rest) {
        pass(&mut cluster, command);
    }
    cluster
}

fn share(path: &str, edit: impl FnOnce(&mut Sharing)) -> Command {
    if path != "/" {
        return patch(path, |it| edit(&mut it.sharing.set));
    }
    let mut change = ChangeRoles::default();
    edit(&mut change.root.sharing.set);
    Command::ChangeRoles(change)
}

fn patch(path: &str, edit: impl FnOnce(&mut RolePatch)) -> Command {
    let (mut change, mut patch) = (ChangeRoles::default(), RolePatch::default());
    edit(&mut patch);
    change.roles.insert(role(path), Some(patch));
    Command::ChangeRoles(change)
}

fn name(path: &str, node: &str) -> Command {
    share(path, |it| it.nodes = [node.to_owned()].into())
}

/// Launches one CPU.
fn launch(run: &str, path: &str, node: u128) -> Command {
    Command::Launch(Launch {
        caller: unnumbered(framework_id(1), 1),
        role: role(path),
        agent: agent_id(node),
        topology_epoch: 1,
        tasks: vec![task(run_id(run), None, resources(1000, 0, "", vec![]))],
        each_alone: false,
    })
}

fn end(run: &str) -> Command {
    let status = status(run_id(run), 9, TaskPhase::Killed, None);
    report(agent_id(1), framework_id(1), status)
}

fn owners(cluster: &Cluster) -> [&str; 3] {
    [1, 2, 3].map(|node| {
        cluster
            .state
            .node_owner(agent_id(node))
            .map_or("", |it| it.as_str())
    })
}

fn policies(cluster: &Cluster) -> Vec<&'static str> {
    cluster
        .state
        .roles()
        .map(|it| it.quota.reclaim.as_str())
        .collect()
}

fn mean_cpu(cluster: &Cluster, path: &str, day: u64) -> u64 {
    let usage = cluster
        .state
        .recent_usage(&role(path), Timestamp(Span::days(day).0));
    usage.rounded().get(&Kind::Cpu)
}

#[test]
fn nearest_default_wins() {
    let cluster = &mut cluster(SHARING_LEVEL);
    pass(
        cluster,
        patch("b", |it| it.reclaim = Some(ReclaimPolicy::Fair)),
    );
    pass(
        cluster,
        share("/", |it| it.default_reclaim = Some(ReclaimPolicy::Never)),
    );
    pass(
        cluster,
        share("a", |it| {
            it.default_reclaim = Some(ReclaimPolicy::Guarantee)
        }),
    );
    pass(cluster, set_role("c/new"));
    assert_eq!(
        policies(cluster),
        ["guarantee", "guarantee", "fair", "never"]
    );
    pass(
        cluster,
        share("b", |it| it.inherited = [Inheritable::Reclaim].into()),
    );
    assert_eq!(
        policies(cluster),
        ["guarantee", "guarantee", "never", "never"]
    );
    let mut change = ChangeRoles::default();
    change.root.sharing.unset.insert("defaults.reclaim");
    pass(cluster, Command::ChangeRoles(change));
    assert_eq!(
        policies(cluster),
        ["guarantee", "guarantee", "fair", "fair"]
    );
}

#[test]
fn only_chosen_fair_share_survives_the_upgrade() {
    let cluster = &mut cluster(SAFE_SHARING_LEVEL - 1);
    let fair = Some(ReclaimPolicy::Fair);
    pass(cluster, set_role("c"));
    pass(cluster, share("a", |it| it.default_reclaim = fair));
    pass(cluster, patch("b", |it| it.reclaim = fair));
    assert_eq!(policies(cluster), ["fair"; 4]);
    let level = SAFE_SHARING_LEVEL;
    pass(cluster, Command::RaiseLevel { level });
    pass(cluster, set_role("d"));
    assert_eq!(
        policies(cluster),
        ["fair", "fair", "fair", "guarantee", "guarantee"]
    );
}

#[test]
fn upgrade_keeps_own_values() {
    let cluster = &mut cluster(SHARING_LEVEL - 1);
    let never = || share("/", |it| it.default_reclaim = Some(ReclaimPolicy::Never));
    pass(
        cluster,
        patch("b", |it| it.reclaim = Some(ReclaimPolicy::Guarantee)),
    );
    pass(cluster, launch("t#1", "b", 1));
    assert_eq!(refusal(cluster, never()), Code::Unsupported);
    assert_eq!(refusal(cluster, name("a", "n1")), Code::Unsupported);
    assert_eq!(mean_cpu(cluster, "b", 1), 0);
    pass(
        cluster,
        Command::RaiseLevel {
            level: SHARING_LEVEL,
        },
    );
    pass(cluster, never());
    assert_eq!(policies(cluster), ["never", "never", "guarantee"]);
    assert_eq!(mean_cpu(cluster, "b", 1), 1000);
}

#[test]
fn failed_pool_node_is_replaced() {
    let cluster = &mut cluster(SHARING_LEVEL);
    let second = |condition| Command::SetAgentCondition {
        agent: agent_id(2),
        condition,
    };
    pass(cluster, launch("old#1", "b", 1));
    pass(cluster, share("a", |it| it.pool_nodes = 1));
    assert_eq!(owners(cluster), ["", "a", ""]);
    let changes = pass(cluster, second(AgentCondition::Unreachable)).changes;
    assert!(changes.contains(&Change::Agent(agent_id(1))));
    assert!(changes.contains(&Change::Role(role("a"))));
    pass(cluster, second(AgentCondition::Ready));
    assert_eq!(owners(cluster), ["a", "", ""]);
    pass(cluster, launch("new#1", "b", 1));
    for (id, host) in [("old#1", None), ("new#1", Some(role("a")))] {
        let run = cluster
            .state
            .run(framework_id(1), &run_id(id))
            .expect("a run");
        assert_eq!(cluster.state.host_of(run), host.as_ref());
    }
}

#[test]
fn node_conflicts_are_refused() {
    let cluster = &mut cluster(SHARING_LEVEL);
    pass(cluster, name("b", "n3"));
    pass(cluster, share("a", |it| it.pool_nodes = 2));
    for command in [
        name("c", "n3"),
        name("c", "n1"),
        name("/", "n4"),
        patch("c", |it| it.guarantee = [(Kind::Cpu, Some(1))].into()),
    ] {
        assert_eq!(refusal(cluster, command), Code::Invalid);
    }
    pass(cluster, join(3));
    assert_eq!(owners(cluster), ["a", "a", "b"]);
}

#[test]
fn usage_decays() {
    let cluster = &mut cluster(SHARING_LEVEL);
    pass(cluster, launch("t#1", "a/x", 1));
    cluster.clock = Timestamp(Span::days(7).0);
    pass(cluster, end("t#1"));
    assert_eq!(
        [7, 10, 14].map(|day| mean_cpu(cluster, "a", day)),
        [1000, 591, 333]
    );
    assert!(
        cluster
            .state
            .recent_own_usage(&role("a"), cluster.clock)
            .0
            .is_empty()
    );
    cluster.clock = Timestamp(Span::days(14).0);
    let before = cluster.state.recent_usage(&role("a"), cluster.clock);
    pass(cluster, Command::Tick);
    assert_eq!(
        cluster.state.recent_usage(&role("a"), cluster.clock),
        before
    );
    pass(
        cluster,
        share("/", |it| it.usage_half_life = Some(Span::days(1))),
    );
    assert_eq!([14, 16].map(|day| mean_cpu(cluster, "a", day)), [333, 83]);
    pass(
        cluster,
        share("/", |it| it.usage_half_life = Some(Span::ZERO)),
    );
    assert_eq!(mean_cpu(cluster, "a", 14), 0);
}

#[test]
fn one_second_of_use_counts() {
    let cluster = &mut cluster(SHARING_LEVEL);
    pass(cluster, launch("t#1", "a", 1));
    pass(cluster, launch("u#1", "b", 1));
    cluster.clock = Timestamp(Span::days(100).0);
    pass(cluster, end("t#1"));
    let now = cluster.clock.after(Span::seconds(1));
    let [a, b] = ["a", "b"].map(|it| cluster.state.recent_usage(&role(it), now));
    let share_of_b = cluster.state.measure_usage(&b);
    assert!(cluster.state.measure_usage(&a) < share_of_b);
    pass(
        cluster,
        share("/", |it| it.usage_weights = [(Kind::Cpu, 2000)].into()),
    );
    assert_eq!(cluster.state.measure_usage(&b) / share_of_b, 16);
}
