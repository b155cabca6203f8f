//! Parses the golden scripts' more complex commands.

use std::collections::BTreeMap;

use mete_model::quota::{CountedName, RolePatch, RootPatch};
use mete_model::{AgentId, Counters, RunId, Span, Timestamp};
use mete_state::command::{AdmitAgent, HeldRun, OpenTicket, PlacePlan, Subscribe};
use mete_state::{AnswerKind, ChangeRoles, Claimant, Command, DesiredMembership};

use super::{Args, band_of, framework_run, gpu, number_of, phase_of, run_of};
use crate::support::{agent_id, claim_id, framework_id, machine, node_key, role, settings, status};

/// The words are roles, and `guarantee=cpu/5000`, `reserve=…`, `limit=…` (`/-` unsets), `weight`
/// and `tier` are set for each of them; `remove=a` removes one, `counted` and `overcommit` are the
/// root's. `guarantee_percent=cpu/25000` and so on set percentages.
pub(crate) fn change_roles(args: &Args) -> Command {
    let amounts = |key: &str| {
        let given = args.all(key).map(|text| {
            let (kind, amount) = text.rsplit_once('/').unwrap();
            (kind.parse().unwrap(), amount.parse().ok())
        });
        given.collect()
    };
    let mut patch = RolePatch {
        guarantee: amounts("guarantee"),
        reserve: amounts("reserve"),
        limit: amounts("limit"),
        weight_milli: args.get("weight").map(|text| text.parse().unwrap()),
        tier: args.get("tier").map(|text| text.parse().unwrap()),
        max_band: args.get("band").map(band_of),
        ..RolePatch::default()
    };
    let percent = |key: &str| mete_model::quota::role::changed(&BTreeMap::new(), &amounts(key));
    patch.percent.guarantee = percent("guarantee_percent");
    patch.percent.reserve = percent("reserve_percent");
    patch.percent.limit = percent("limit_percent");
    let puts = args
        .words
        .iter()
        .map(|path| (role(path), Some(patch.clone())));
    let removes = args.all("remove").map(|path| (role(path), None));
    Command::ChangeRoles(ChangeRoles {
        roles: puts.chain(removes).collect(),
        root: RootPatch {
            overcommit: args.get("overcommit").map(|text| text == "true"),
            counted: amounts("counted"),
            sharing: Box::default(),
        },
        calendar: Default::default(),
        basis: args.get("basis").map(|text| text.parse().unwrap()),
        actor: "ops".to_owned(),
    })
}

/// `a1=f1/t1` is a victim on `a1`, and `a1.slots=2` the number of tasks that will run there. Each
/// takes `cpu`, or `cores` if the agent's entry names them.
pub(crate) fn open_ticket(args: &Args) -> Command {
    let mut placements: BTreeMap<AgentId, PlacePlan> = BTreeMap::new();
    for (key, value) in args.pairs.iter().filter(|(key, _)| key.starts_with('a')) {
        let (name, what) = key.split_once('.').unwrap_or((key, ""));
        let agent = agent_id(number_of(name));
        let placement = placements.entry(agent).or_insert_with(|| PlacePlan {
            agent,
            slots: Vec::new(),
            victims: Vec::new(),
        });
        match what {
            "" => placement.victims.push(framework_run(value)),
            "slots" => placement.slots = vec![args.resources(name); value.parse().unwrap()],
            _ => {}
        }
    }
    let claimant = args.get("claim").map(|text| {
        let (framework, claim) = text.split_once('/').unwrap();
        Claimant {
            framework: framework_id(number_of(framework)),
            claim: claim_id(claim),
        }
    });
    Command::OpenTicket(OpenTicket {
        cause: args.get("cause").unwrap_or("R1").parse().unwrap(),
        claimant,
        role: args.get("role").map(role),
        places: placements.into_values().collect(),
        deadline: Timestamp(args.number("deadline", 30_000)),
        kill_grace: args.span("grace").unwrap_or(Span::seconds(10)),
        targets: 1,
        frees_quota: mete_state::QuotaKinds(
            args.all("quota")
                .map(|kind| kind.parse().unwrap())
                .collect(),
        ),
    })
}

pub(crate) fn answer_kind(args: &Args) -> AnswerKind {
    if let Some(reason) = args.get("decline") {
        return AnswerKind::Decline(reason.to_owned());
    }
    let agents: Vec<_> = args
        .all("counter")
        .map(|it| agent_id(number_of(it)))
        .collect();
    if agents.is_empty() {
        AnswerKind::Accept(args.all("accept").map(run_of).collect())
    } else {
        AnswerKind::Counter(agents)
    }
}

pub(crate) fn admit_agent(args: &Args) -> Command {
    let number = number_of(&args.words[0]);
    let mut inventory = machine(args.get("boot").unwrap_or("b1"));
    if let Some(cores) = args.get("cores") {
        inventory.total.cores = cores.parse().unwrap();
        inventory.total.cpu.0 = u64::from(inventory.total.cores.len()) * 1000;
    }
    inventory.total.cpu.0 = args.number("cpu", inventory.total.cpu.0);
    inventory.total.memory.0 = args.number("memory", inventory.total.memory.0);
    if args.get("gpu").is_some() {
        inventory.total.devices = args
            .all("gpu")
            .filter(|id| *id != "none")
            .map(gpu)
            .collect();
    }
    inventory
        .devices
        .extend(args.all("large").map(gpu).map(|share| mete_model::Device {
            id: share.id,
            class: share.class,
            attributes: [("large".to_owned(), String::new())].into(),
            healthy: true,
        }));
    inventory.total.counters = counters(args);
    inventory.topology_epoch = args.number("epoch", 1);
    let held = args.all("held").map(|text| {
        let parts: Vec<&str> = text.split('.').collect();
        let (framework, run) = framework_run(parts[0]);
        HeldRun {
            framework,
            run,
            phase: phase_of(parts[1]),
            last_sequence: parts[2].parse().unwrap(),
        }
    });
    Command::AdmitAgent(AdmitAgent {
        agent: agent_id(number),
        node_key: args
            .get("key")
            .map_or(node_key(number), |key| node_key(number_of(key))),
        node_name: args.get("name").map_or(format!("n{number}"), str::to_owned),
        held: held.collect(),
        inventory,
    })
}

/// `counter=common/2 draws=g1/common/2`.
fn counters(args: &Args) -> Counters {
    let counted = |text: &str| {
        let (name, amount) = text.split_once('/').unwrap();
        (CountedName::new(name).unwrap(), amount.parse().unwrap())
    };
    let draws = args.all("draws").map(|text| {
        let (device, draw) = text.split_once('/').unwrap();
        (gpu(device).id, [counted(draw)].into_iter().collect())
    });
    Counters::of_total(args.all("counter").map(counted).collect(), draws.collect())
}

pub(crate) fn subscribe(args: &Args) -> Command {
    let number = number_of(&args.words[0]);
    let mut settings = settings(&[]);
    settings.roles = args.roles("role");
    settings.suppressed = args.roles("suppressed");
    settings.failover_timeout = args.span("timeout");
    Command::Subscribe(Subscribe {
        framework: framework_id(number),
        principal: args.get("principal").unwrap_or("p").to_owned(),
        name: args.get("name").map_or(format!("f{number}"), str::to_owned),
        incarnation: args.number("incarnation", 0),
        settings,
    })
}

/// `f1/t1=2.running` or `f1/t1=3.failed.EXIT_CODE`.
pub(crate) fn record_statuses(args: &Args) -> Command {
    let statuses = args.pairs.iter().map(|(run, text)| {
        let (framework, run) = framework_run(run);
        let parts: Vec<&str> = text.split('.').collect();
        // A reason, or the number of a resize.
        let resized = parts.get(2).and_then(|it| it.parse().ok()).unwrap_or(0);
        let reason = parts
            .get(2)
            .filter(|_| resized == 0)
            .map(|code| code.parse().unwrap());
        let phase = phase_of(parts[1]);
        (
            framework,
            mete_model::Status {
                resized,
                ..status(run, parts[0].parse().unwrap(), phase, reason)
            },
        )
    });
    Command::RecordStatuses {
        agent: args.agent(),
        statuses: statuses.collect(),
    }
}

pub(crate) fn acknowledged(args: &Args) -> Vec<(RunId, u64)> {
    let runs = args.pairs.iter().filter(|(key, _)| key.starts_with('t'));
    runs.map(|(run, sequence)| (run_of(run), sequence.parse().unwrap()))
        .collect()
}

pub(crate) fn membership(args: &Args) -> Option<DesiredMembership> {
    args.get("membership").map(|text| match text {
        "learner" => DesiredMembership::Learner,
        "leaving" => DesiredMembership::Leaving,
        _ => DesiredMembership::Voter,
    })
}
