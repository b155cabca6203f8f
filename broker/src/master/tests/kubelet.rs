//! A kubelet's pods: entered beyond free capacity and quota, and spared by drains.

use std::sync::Arc;

use mete_model::container::{Container, ContainerGroup, KUBELET_HANDLER};
use mete_model::quota::RolePatch;
use mete_model::task::NODE_OVERHEAD;
use mete_model::{Code, ContainerSize, Size, Span, TaskPhase};
use mete_proto::convert::{write_run_ref, write_shape};
use mete_proto::explain::v1 as wire;
use mete_proto::kubelet::NODE_LABEL;
use mete_state::{Command, Drain};

use super::grants::{grant, task};
use super::offers::audits;
use super::overhead::victims;
use super::quota::cores;
use super::why::serve;
use super::world::*;
use crate::admin::reclaim_check;
use crate::request::{AcceptLaunch, FrameworkAction};

const ADOPTED: &str = "adopted";
const OVERHEAD: &[&str] = &[ADOPTED, NODE_OVERHEAD];

/// A paired node of 4 CPUs, and one framework. Role `owner` owns 2 CPUs.
struct Node {
    world: World,
    agent: Agent,
    framework: Framework,
}

impl Node {
    /// Starts tasks, each with its role and CPU, a second apart.
    fn with(tasks: &[(&str, &str, u64)]) -> Self {
        let mut world = World::new();
        world.labels.insert(NODE_LABEL.to_owned(), "n1".to_owned());
        let agent = world.agent("n1", 4000);
        let roles = ["guest", "owner", "pods"];
        for role in roles {
            world.set_role(role);
        }
        let framework = world.framework("f", &roles);
        let mut node = Self {
            world,
            agent,
            framework,
        };
        for (name, role, milli) in tasks {
            assert_eq!(node.launch(role, task(name, *milli)), Code::Ok);
            node.world.second(&mut [&mut node.agent]);
        }
        let quota = RolePatch {
            guarantee: cores(2000),
            ..RolePatch::default()
        };
        node.world.change_role("owner", quota);
        node.world.pass_alive(16_000, &mut [&mut node.agent]);
        node
    }

    fn launch(&mut self, role: &str, launch: AcceptLaunch) -> Code {
        let action = grant(role, self.world.id_of(&self.agent), vec![launch]);
        launched(self.world.call(&mut self.framework, action))[0].code
    }

    fn pod(&mut self, name: &str, milli: u64, labels: &[&str]) -> Code {
        let mut launch = task(name, milli);
        let group = ContainerGroup {
            handler: KUBELET_HANDLER.to_owned(),
            ..ContainerGroup::single(Container {
                name: "main".to_owned(),
                image: "pod".to_owned(),
                ..Container::default()
            })
        };
        let spec = Arc::make_mut(&mut launch.spec);
        spec.command.clear();
        spec.adopted = labels.contains(&ADOPTED);
        spec.containers = Some(group.into());
        let labels = labels.iter().map(|it| ((*it).to_owned(), String::new()));
        launch.labels.extend(labels);
        self.launch("pods", launch)
    }

    fn resize(&mut self, name: &str, milli: u64) {
        let mut size = Box::new(Size {
            resources: cpu(milli),
            ..Size::default()
        });
        size.group.containers.push(ContainerSize {
            name: "main".to_owned(),
            ..ContainerSize::default()
        });
        let resize = FrameworkAction::Resize {
            run: run(name),
            size,
        };
        self.world.call(&mut self.framework, resize).unwrap();
    }

    fn report(&mut self, name: &str, phase: TaskPhase) {
        self.world
            .report(&self.agent, self.framework.id, name, phase);
    }

    /// The runs under notice after a few rounds.
    fn victims(&mut self) -> String {
        self.world.pass_alive(3000, &mut [&mut self.agent]);
        let broken = self.world.read(mete_state::invariants::check);
        assert!(broken.is_empty(), "{broken:?}");
        let (patched, rebuilt) = audits(&self.world);
        assert_eq!(patched, rebuilt);
        victims(&self.world).join(" ")
    }

    fn set_drain(&mut self, actor: &str, drains: bool) -> Code {
        let (agent, actor) = (self.world.id_of(&self.agent), actor.to_owned());
        let (within, kill_grace) = (Span::minutes(1), Span::seconds(1));
        let command = if drains {
            Command::DrainAgent {
                agent,
                within,
                kill_grace,
                actor,
            }
        } else {
            Command::EndDrain { agent, actor }
        };
        self.world
            .operate(command)
            .map_or_else(|it| it.code(), |_| Code::Ok)
    }
}

#[test]
fn adopted_pod_preempts_minimal_borrowed_work() {
    let mut node = Node::with(&[
        ("large", "guest", 1500),
        ("small", "guest", 500),
        ("owned", "owner", 2000),
    ]);
    assert_ne!(node.pod("new", 500, &[]), Code::Ok);
    assert_eq!(node.pod("brief", 500, OVERHEAD), Code::Ok);
    assert_eq!(node.victims(), "small");
    node.report("brief", TaskPhase::Finished);
    assert_eq!(node.victims(), "");

    assert_eq!(node.pod("bound", 1000, &[ADOPTED]), Code::Ok);
    assert_eq!(node.victims(), "large");
    assert_eq!(node.pod("daemon", 2500, OVERHEAD), Code::Ok);
    assert_eq!(node.victims(), "bound large small");
}

#[test]
fn owned_task_loses_race() {
    let mut node = Node::with(&[("old", "owner", 1000), ("borrowed", "guest", 500)]);
    assert_eq!(node.launch("owner", task("new", 1000)), Code::Ok);
    assert_eq!(node.pod("small", 2000, OVERHEAD), Code::Ok);
    assert_eq!(node.victims(), "borrowed");
    assert_eq!(node.pod("large", 2000, OVERHEAD), Code::Ok);
    assert_eq!(node.victims(), "borrowed new");
}

#[test]
fn race_is_forgotten() {
    let mut node = Node::with(&[]);
    assert_eq!(node.launch("owner", task("owned", 2000)), Code::Ok);
    assert_eq!(node.pod("daemon", 1000, OVERHEAD), Code::Ok);
    node.report("daemon", TaskPhase::Running);
    node.world.pass_alive(16_000, &mut [&mut node.agent]);
    node.resize("daemon", 3000);
    assert_eq!(node.victims(), "");
}

#[tokio::test(start_paused = true)]
async fn reclaim_check_follows_guarantees() {
    let mut node = Node::with(&[("guest", "guest", 1000), ("owned", "owner", 1000)]);
    assert_eq!(node.pod("daemon", 1500, OVERHEAD), Code::Ok);
    node.victims();
    let (agent, framework) = (node.world.id_of(&node.agent), node.framework.id);
    let step = |milli, victim: &str| wire::ReclaimStep {
        agent_id: agent.to_string(),
        shape: Some(write_shape(&claim("c", "owner", milli, 1).shape)),
        victims: Vec::from_iter(
            (!victim.is_empty()).then(|| write_run_ref(framework, &run(victim))),
        ),
    };
    let mut allowed = async |role: &str, chosen, options| {
        let role = role.to_owned();
        let request = wire::CheckReclaimRequest {
            role,
            chosen,
            options,
            leaving: Vec::new(),
        };
        let call = async |handle| reclaim_check::check(&handle, request).await;
        serve(&mut node.world, call).await.unwrap().allowed
    };
    let options = [
        (1000, "guest"),
        (1000, ""),
        (1001, "guest"),
        (1, "owned"),
        (1, "daemon"),
    ];
    let options = options.map(|(milli, victim)| step(milli, victim)).to_vec();
    let verdicts = allowed("owner", vec![], options).await;
    assert_eq!(verdicts, [true, true, false, false, false]);
    let options = vec![step(400, ""), step(401, "")];
    let verdicts = allowed("owner", vec![step(600, "guest")], options).await;
    assert_eq!(verdicts, [true, false]);
    assert_eq!(
        allowed("pods", vec![], vec![step(1, "guest")]).await,
        [false]
    );
}

#[tokio::test(start_paused = true)]
async fn conflict_ticket_takes_only_borrowers() {
    let mut node = Node::with(&[("guest", "guest", 1000), ("owned", "owner", 1000)]);
    let (agent, framework) = (node.world.id_of(&node.agent), node.framework.id);
    let mut ticket = async |victim: &str| {
        let step = wire::ReclaimStep {
            agent_id: agent.to_string(),
            shape: Some(write_shape(&claim("c", "owner", 1000, 1).shape)),
            victims: vec![write_run_ref(framework, &run(victim))],
        };
        let call = async |handle| reclaim_check::ticket(&handle, "owner".into(), vec![step]).await;
        serve(&mut node.world, call).await
    };
    assert!(ticket("owned").await.is_err());
    let open = ticket("guest").await.unwrap();
    node.world.operate(Command::OpenTicket(open)).unwrap();
    assert_eq!(node.victims(), "guest");
}

#[test]
fn adopted_pod_overrides_limits_and_offers() {
    let mut node = Node::with(&[]);
    let limited = RolePatch {
        limit: cores(100),
        ..RolePatch::default()
    };
    node.world.change_role("pods", limited);
    let mut other = node.world.framework("other", &["guest"]);
    node.world
        .demand(&mut other, vec![claim("whole", "guest", 4000, 1)]);
    assert_eq!(other.offers().len(), 1);
    assert_eq!(node.pod("daemon", 1000, OVERHEAD), Code::Ok);
    assert_eq!(rescinds_in(&other.receive()).len(), 1);
    assert_eq!((node.victims().as_str(), other.offers().len()), ("", 0));
    node.report("daemon", TaskPhase::Finished);
    assert_eq!((node.victims().as_str(), other.offers().len()), ("", 1));
}

#[test]
fn pod_growth_preempts_only_tasks() {
    let mut node = Node::with(&[("job", "guest", 3000)]);
    assert_eq!(node.pod("web", 1000, &[ADOPTED]), Code::Ok);
    node.report("web", TaskPhase::Running);
    node.resize("web", 5000);
    assert_eq!(node.victims(), "job");
}

#[test]
fn cordon_spares_pods_drain_spares_overhead() {
    let mut node = Node::with(&[("job", "guest", 1000)]);
    assert_eq!(node.set_drain(Drain::CORDON, true), Code::Ok);
    assert_eq!(node.pod("web", 1000, &[ADOPTED]), Code::Ok);
    assert_eq!(node.pod("daemon", 1000, OVERHEAD), Code::Ok);
    assert_eq!(node.set_drain("ops", false), Code::InUse);
    assert_eq!(node.victims(), "job");
    assert_eq!(node.set_drain(Drain::CORDON, false), Code::Ok);
    assert_eq!(node.victims(), "");

    for (actor, drains) in [
        (Drain::CORDON, true),
        ("ops", true),
        (Drain::CORDON, true),
        (Drain::CORDON, false),
    ] {
        assert_eq!(node.set_drain(actor, drains), Code::Ok);
    }
    assert_eq!(node.victims(), "job web");
    node.report("job", TaskPhase::Finished);
    node.report("web", TaskPhase::Finished);
    let agent = node.world.id_of(&node.agent);
    assert!(node.world.read(|state| state.is_drained(agent)));

    node.world.labels.clear();
    node.agent = node.world.agent("unpaired", 1000);
    assert_eq!(node.set_drain(Drain::CORDON, true), Code::Denied);
}
