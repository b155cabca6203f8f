//! The site policy in the master: caps, the order of users, work that cannot be preempted, and
//! people's own frameworks.

use std::sync::Arc;

use mete_model::policy::{Key, Policy, Scope, ScopeKind, Value};
use mete_model::quota::{Band, RolePatch};
use mete_model::{Claim, ClaimId, ClaimTerms, Code, JobTerms, Span, TaskPhase};
use mete_state::Command;

use super::grants::grant;
use super::quota::cores;
use super::world::*;
use crate::request::AcceptLaunch;

fn limits(entries: &[(&str, u64)]) -> Value {
    Value::Limits(
        entries
            .iter()
            .map(|it| (it.0.parse().unwrap(), it.1))
            .collect(),
    )
}

fn partition(name: &str) -> Scope {
    Scope::new(ScopeKind::Partition, name)
}

/// Makes a claim that of a user's job in a partition.
fn of(user: &str, partition: &str, claim: Claim) -> Claim {
    let mut job = JobTerms::default();
    (job.user, job.partition) = (user.to_owned(), partition.to_owned());
    Claim {
        terms: claim.terms.with_job(Some(job)),
        ..claim
    }
}

fn job(id: &str, user: &str, count: u32) -> Claim {
    of(user, "p", claim(id, "a", 1000, count))
}

/// One node, and a framework that runs tasks of one CPU.
struct Site {
    world: World,
    agent: Agent,
    batch: Framework,
    /// The running tasks, oldest first. Each begins with its claim's id.
    running: Vec<String>,
}

impl Site {
    fn new(cpus: u64, rules: Vec<(Scope, Key, Value)>) -> Self {
        let mut world = World::new();
        let (agent, batch) = (
            world.agent("n1", cpus * 1000),
            world.framework("batch", &["a", "b"]),
        );
        let mut site = Self {
            world,
            agent,
            batch,
            running: Vec::new(),
        };
        site.set_policy(rules);
        site
    }

    fn set_policy(&mut self, rules: Vec<(Scope, Key, Value)>) {
        let mut policy = Policy::default();
        for (scope, key, value) in rules {
            policy.table(scope).set(key, value);
        }
        let command = Command::SetPolicy {
            policy: Arc::new(policy),
            expected_revision: None,
            is_whole: false,
            actor: actor(),
        };
        self.world.operate(command).unwrap();
    }

    fn pass(&mut self, seconds: u64) {
        self.world
            .pass_alive(seconds * 1000, &mut [&mut self.agent]);
    }

    /// Accepts offers until none comes, and returns the claims of the tasks that started.
    fn start(&mut self) -> String {
        let mut started = String::new();
        self.world.pass(10);
        while let offers @ [_, ..] = &self.batch.offers()[..] {
            for (id, offer) in offers {
                let user = self.world.read(|state| {
                    let record = state.claim(self.batch.id, &ClaimId::new(&offer.claim).unwrap());
                    record.unwrap().claim.terms.job().map(|it| it.user.clone())
                });
                let names =
                    (0..offer.slots).map(|it| format!("{}-{}-{it}", offer.claim, id.number));
                let launches = names.map(|name| {
                    let mut launch = launch(&name, &offer.claim, 1000);
                    Arc::make_mut(&mut launch.spec).user = user.clone().unwrap_or_default();
                    self.running.push(name);
                    started += &offer.claim;
                    launch
                });
                let launches = launches.collect();
                let verdicts = self.world.accept(&mut self.batch, &[*id], launches);
                assert!(
                    verdicts.iter().all(|it| it.code == Code::Ok),
                    "{verdicts:?}"
                );
            }
            self.world.pass(10);
        }
        started
    }

    fn submit(&mut self, claims: Vec<Claim>) -> String {
        self.world.demand(&mut self.batch, claims);
        self.start()
    }

    /// Ends the oldest task.
    fn finish(&mut self) -> String {
        let name = self.running.remove(0);
        self.world
            .report(&self.agent, self.batch.id, &name, TaskPhase::Finished);
        self.start()
    }

    fn reason(&self, claim: &str) -> (Code, String) {
        let reasons = self.world.leader().reasons();
        let record = reasons
            .get(self.batch.id, &ClaimId::new(claim).unwrap())
            .unwrap();
        (
            record.reason,
            record
                .cap
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        )
    }

    fn victims(&self) -> usize {
        self.world
            .read(|state| state.open_tickets().map(|it| it.live().count()).sum())
    }

    fn guarantee(&mut self, name: &str, cpus: u64) {
        let patch = RolePatch {
            guarantee: cores(cpus * 1000),
            ..RolePatch::default()
        };
        self.world.change_role(name, patch);
    }
}

#[test]
fn cap_per_user_lets_others_pass() {
    let mut site = Site::new(
        16,
        vec![(partition("p"), Key::CapPerUser, limits(&[("jobs", 2)]))],
    );
    let claims = ["a", "b", "c"].map(|id| job(id, "u1", 1));
    assert_eq!(
        site.submit([&claims[..], &[job("d", "u2", 5)]].concat()),
        "abdd"
    );
    let text = "partition 'p' is capped at 2 running jobs per user (partitions.p.cap_per_user); u1 \
                has 2 running jobs, and the job needs 1 running job";
    assert_eq!(site.reason("c"), (Code::Capped, text.to_owned()));
    assert_eq!(site.reason("d").0, Code::Capped);
    assert_eq!(site.finish(), "c");
    assert_eq!(site.finish(), "");
    assert_eq!(site.finish(), "d");
}

/// Four nodes of two CPUs, of which partition `p` may use two.
fn site_with_cap_on_nodes() -> (Site, [Agent; 3]) {
    let mut site = Site::new(2, vec![(partition("p"), Key::Cap, limits(&[("nodes", 2)]))]);
    let others = ["n2", "n3", "n4"].map(|it| site.world.agent(it, 2000));
    (site, others)
}

#[test]
fn cap_on_nodes_counts_each_once() {
    let (mut site, _others) = site_with_cap_on_nodes();
    let jobs = ["a", "b", "c", "d", "e"].map(|it| job(it, "u1", 1));
    let outside = of("u1", "q", claim("x", "a", 1000, 1));
    assert_eq!(site.submit(jobs.to_vec()), "abcd");
    assert_eq!(site.submit(vec![outside]), "x");
    let text = "partition 'p' is capped at 2 nodes (partitions.p.cap); it has 2 nodes, and the job needs 1 node";
    assert_eq!(site.reason("e"), (Code::Capped, text.to_owned()));
}

#[test]
fn cap_on_nodes_bounds_preemption() {
    let (mut site, _others) = site_with_cap_on_nodes();
    site.guarantee("a", 8);
    assert_eq!(site.submit(vec![claim("x", "b", 1000, 8)]).len(), 8);
    site.submit(Vec::from_iter(
        (0..8).map(|it| job(&format!("j{it}"), "u1", 1)),
    ));
    site.pass(3);
    let nodes = site.world.read(|state| {
        state
            .agents()
            .filter(|it| state.tickets_on(it.id).next().is_some())
            .count()
    });
    assert_eq!((site.victims(), nodes), (4, 2));
}

#[test]
fn total_cap_holds_for_many_claims() {
    let mut site = Site::new(
        400,
        vec![(Scope::CLUSTER, Key::Cap, limits(&[("cpu", 3000)]))],
    );
    let claims = (0..200).map(|it| job(&format!("j{it:03}"), "u1", 1));
    assert_eq!(site.submit(claims.collect()), "j000j001j002");
    site.pass(2);
    assert_eq!(site.reason("j199").0, Code::Capped);
    for next in 3..20 {
        assert_eq!(site.finish(), format!("j{next:03}"));
    }
}

#[test]
fn shared_cap_keeps_room_for_overdue_job() {
    let rules = vec![
        (Scope::CLUSTER, Key::Cap, limits(&[("cpu", 3000)])),
        (partition("fast"), Key::Priority, Value::Number(1)),
    ];
    let mut site = Site::new(16, rules);
    assert_eq!(site.submit(vec![job("a", "u1", 100)]), "aaa");
    site.submit(vec![of("u2", "fast", gang_claim("g", "a", 3))]);
    assert_eq!(site.finish(), "a");
    site.pass(601);
    assert_eq!([(); 3].map(|()| site.finish()), ["", "", "ggg"]);
    site.pass(2);
    assert_eq!(site.finish(), "a");
}

#[test]
fn cap_keeps_no_room_for_infeasible_job() {
    let mut site = Site::new(
        2,
        vec![(Scope::CLUSTER, Key::Cap, limits(&[("cpu", 3000)]))],
    );
    assert_eq!(site.submit(vec![job("a", "u1", 100)]), "aa");
    site.submit(vec![of("u2", "", claim("w", "a", 3000, 1))]);
    site.pass(601);
    assert_eq!([site.finish(), site.finish()], ["", ""]);
    site.pass(3);
    assert_eq!(site.start(), "aa");
    site.pass(3);
    assert_eq!(site.finish(), "a");
}

#[test]
fn gang_is_one_job() {
    let cap = limits(&[("jobs", 1), ("cpu", 4000)]);
    let mut site = Site::new(16, vec![(Scope::CLUSTER, Key::Cap, cap)]);
    assert_eq!(site.submit(vec![of("u1", "", gang_claim("w", "a", 5))]), "");
    assert!(site.reason("w").1.ends_with("the job alone needs 5 cpu"));
    assert_eq!(
        site.submit(vec![of("u1", "", gang_claim("g", "a", 3))]),
        "ggg"
    );
    assert_eq!(site.submit(vec![job("j", "u2", 1)]), "");
    assert_eq!([site.finish(), site.finish(), site.finish()], ["", "", "j"]);
}

#[test]
fn new_policy_counts_running_work() {
    let mut site = Site::new(8, Vec::new());
    assert_eq!(site.submit(vec![job("a", "u1", 3)]), "aaa");
    let cap = |jobs| {
        vec![(
            Scope::new(ScopeKind::User, "u1"),
            Key::Cap,
            limits(&[("jobs", jobs)]),
        )]
    };
    site.set_policy(cap(2));
    assert_eq!(site.submit(vec![job("b", "u1", 4)]), "");
    site.set_policy(cap(4));
    assert_eq!(site.start(), "b");
    site.set_policy(Vec::new());
    assert_eq!(site.start(), "bbb");
}

#[test]
fn role_cap_counts_pods() {
    let role = Scope::new(ScopeKind::Role, "a");
    let mut site = Site::new(8, vec![(role, Key::Cap, limits(&[("pods", 1)]))]);
    let agent = site.world.id_of(&site.agent);
    let mut take = |name: &str, is_pod: bool| {
        let mut task = AcceptLaunch {
            claim: None,
            ..launch(name, "c", 1000)
        };
        Arc::make_mut(&mut task.spec).pod.name = is_pod.then(|| name.to_owned());
        launched(
            site.world
                .call(&mut site.batch, grant("a", agent, vec![task])),
        )[0]
        .code
    };
    let codes = [take("p1", true), take("p2", true), take("task", false)];
    assert_eq!(codes, [Code::Ok, Code::QuotaLimit, Code::Ok]);
}

#[test]
fn owner_preempts_within_cap() {
    let mut site = Site::new(
        8,
        vec![(Scope::CLUSTER, Key::CapPerUser, limits(&[("jobs", 2)]))],
    );
    site.guarantee("a", 8);
    assert_eq!(site.submit(vec![claim("v", "b", 1000, 8)]).len(), 8);
    site.submit(["a", "b", "c", "d"].map(|id| job(id, "u1", 1)).into());
    site.pass(5);
    assert_eq!(site.victims(), 2);
}

#[test]
fn newcomer_is_next() {
    let mut site = Site::new(4, Vec::new());
    assert_eq!(site.submit(vec![job("a", "u1", 10_000)]), "aaaa");
    site.pass(700);
    assert_eq!(site.submit(vec![job("n", "u2", 1)]), "");
    assert_eq!([site.finish(), site.finish()], ["n", "a"]);
}

#[test]
fn first_start_counts_at_once() {
    let mut site = Site::new(1, Vec::new());
    let claims = (10..99).map(|it| job(&format!("j{it}"), "u1", 1));
    assert_eq!(site.submit(claims.collect()), "j10");
    site.submit(vec![job("n", "u2", 1)]);
    assert_eq!(site.finish(), "n");
}

#[test]
fn work_without_user_waits_its_turn() {
    let mut site = Site::new(1, Vec::new());
    assert_eq!(site.submit(vec![job("a", "u1", 2)]), "a");
    site.pass(60);
    site.submit(vec![claim("p", "a", 1000, 1)]);
    assert_eq!([site.finish(), site.finish()], ["a", "p"]);
}

#[test]
fn priorities_pass_usage() {
    let mut site = Site::new(
        1,
        vec![(partition("fast"), Key::Priority, Value::Number(1))],
    );
    assert_eq!(site.submit(vec![job("a", "u1", 2)]), "a");
    site.pass(60);
    let raised = Claim {
        priority: 1,
        ..job("r", "u1", 1)
    };
    site.submit(vec![
        job("n", "u2", 1),
        raised,
        of("u1", "fast", claim("f", "a", 1000, 1)),
    ]);
    assert_eq!([(); 4].map(|()| site.finish()), ["f", "r", "n", "a"]);
}

#[test]
fn non_preemptible_work_leaves_guarantees() {
    let mut site = Site::new(
        8,
        vec![(partition("p"), Key::Preemptible, Value::Flag(false))],
    );
    site.guarantee("a", 1);
    site.guarantee("b", 5);
    assert_eq!(site.submit(vec![job("a", "u1", 8)]), "aaa");
    assert!(
        site.reason("a")
            .1
            .contains("which leaves 3 cpu for role 'a'")
    );
    site.guarantee("b", 4);
    site.pass(2);
    assert_eq!(site.start(), "a");
}

#[test]
fn non_preemptible_work_stays() {
    for (is_preemptible, victims) in [(true, 2), (false, 0)] {
        let rule = (
            partition("p"),
            Key::Preemptible,
            Value::Flag(is_preemptible),
        );
        let mut site = Site::new(2, vec![rule]);
        assert_eq!(site.submit(vec![job("a", "u1", 2)]), "aa");
        site.guarantee("b", 2);
        site.submit(vec![claim("o", "b", 1000, 2)]);
        site.pass(5);
        assert_eq!(site.victims(), victims);
    }
}

#[test]
fn policy_binds_personal_framework() {
    let name = |name: &str| Value::Name(name.to_owned());
    let rules = vec![
        (Scope::CLUSTER, Key::DefaultPartition, name("p")),
        (
            partition("p"),
            Key::Nodes,
            Value::Names(["n2".to_owned()].into()),
        ),
        (partition("p"), Key::MaxTime, Value::Time(Span::minutes(5))),
        (partition("p"), Key::Band, Value::Band(Band::Spill)),
        (partition("p"), Key::CapPerUser, limits(&[("jobs", 1)])),
    ];
    let mut site = Site::new(8, rules);
    let (world, n1) = (&mut site.world, &site.agent);
    let n2 = world.agent("n2", 8000);
    let (n1, n2) = (world.id_of(n1), world.id_of(&n2));
    let mut own = world.personal_framework("own", "u1", &["a"]);

    // It claims to be another user's, and tolerates everything.
    let mut terms = ClaimTerms::default();
    terms.constraints.tolerates.push("*".parse().unwrap());
    let wanted = Claim {
        terms: terms.into(),
        ..claim("c", "a", 1000, 4)
    };
    world.demand(&mut own, vec![of("u2", "", wanted)]);
    world.pass(10);
    let offers = own.offers();
    let offered: Vec<_> = offers
        .iter()
        .map(|it| (it.1.node.as_str(), it.1.slots))
        .collect();
    assert_eq!(offered, [("n2", 1)]);

    let mut take = |name: &str, agent, minutes: Option<u64>| {
        let mut task = AcceptLaunch {
            claim: None,
            ..launch(name, "c", 1000)
        };
        Arc::make_mut(&mut task.spec).time_limit = minutes.map(Span::minutes);
        launched(world.call(&mut own, grant("a", agent, vec![task])))[0].code
    };
    assert_eq!(
        [take("far", n1, None), take("long", n2, Some(6))],
        [Code::Policy; 2]
    );
    assert_eq!(
        [take("t", n2, None), take("more", n2, None)],
        [Code::Ok, Code::QuotaLimit]
    );
    let task = world
        .read(|state| state.run(own.id, &run("t")).cloned())
        .unwrap();
    assert_eq!(
        (task.spec.time_limit, task.terms.band),
        (Some(Span::minutes(5)), Band::Spill)
    );
    assert_eq!(task.terms.job().unwrap().user, "u1");
}

#[test]
fn caps_and_usage_survive_restart() {
    let mut site = Site::new(8, vec![(Scope::CLUSTER, Key::Cap, limits(&[("jobs", 2)]))]);
    assert_eq!(site.submit(vec![job("a", "u1", 4)]), "aa");
    site.pass(10);
    site.world.read(|state| {
        let restored = mete_state::State::from_parts(state.to_parts()).unwrap();
        assert_eq!(restored.digest(), state.digest());
        let cap = restored.used_caps().next().unwrap();
        assert_eq!(restored.cap_usage(cap, &"jobs".parse().unwrap()), 2);
        let request = mete_proto::admin::v1::GetSharesRequest::default();
        let shares =
            crate::admin::shares::shares(&restored, &request, state.clock().after(Span(1)));
        let user = shares.shares.iter().find(|it| it.user == "u1").unwrap();
        assert!((user.usage - 0.25).abs() < 0.01, "{user:?}");
        assert!((user.cpu_equivalents - 2.0).abs() < 0.1, "{user:?}");
    });
}

/// Role `a` fills the node and has used more, so without a tier its job would start last.
#[test]
fn tiers_order_lent_capacity_across_roles() {
    for (tier, guarantee, order) in [
        (0, 0, ["b", "i"]),
        (100, 0, ["i", "b"]),
        (100, 1, ["b", "i"]),
    ] {
        let mut site = Site::new(1, vec![(partition("fast"), Key::Tier, Value::Number(tier))]);
        assert_eq!(site.submit(vec![job("a", "u1", 1)]), "a");
        site.submit(vec![of("u2", "p", claim("b", "b", 1000, 1))]);
        // Long enough for `b` to starve, and so to reserve the node.
        site.world.change_role(
            "b",
            RolePatch {
                reclaim: Some(mete_model::quota::ReclaimPolicy::Never),
                guarantee: cores(guarantee * 1000),
                ..RolePatch::default()
            },
        );
        site.pass(700);
        site.submit(vec![of("u1", "fast", claim("i", "a", 1000, 1))]);
        site.pass(60);
        assert_eq!(site.victims(), 0);
        assert_eq!(
            [site.finish(), site.finish()],
            order,
            "tier {tier}, guarantee {guarantee}"
        );
    }
}

#[test]
fn tiers_order_a_roles_jobs() {
    let rules = vec![
        (partition("high"), Key::Tier, Value::Number(5)),
        (partition("low"), Key::Tier, Value::Number(-1)),
        (partition("low"), Key::Priority, Value::Number(9)),
    ];
    let mut site = Site::new(1, rules);
    assert_eq!(site.submit(vec![job("a", "u1", 1)]), "a");
    site.submit(vec![
        of("u1", "low", claim("l", "a", 1000, 1)),
        of("u2", "p", claim("m", "b", 1000, 1)),
        of("u1", "high", claim("h", "a", 1000, 1)),
    ]);
    assert_eq!([(); 3].map(|()| site.finish()), ["h", "m", "l"]);
}
