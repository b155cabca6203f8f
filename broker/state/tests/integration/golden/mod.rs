//! Golden scripts: `scripts/<noun>/<scenario>`. A line is a command of the state, by its name with
//! hyphens; the output is the verdict, the effects and, where asked for, what the state shows.
//!
//! Ids are names: agents `a1`, frameworks `f1`, runs `t1` (first attempt) or `t1@2`. Everything a
//! property test checks after each command is checked here too.

#![expect(
    clippy::unwrap_used,
    reason = "a script that is wrong shall stop its test"
)]

mod commands;
mod display;

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use crate::support::{
    Cluster, agent_id, claim, claim_id, device, framework_id, licences, licensed, resources, role,
    run_id, settings, task, want,
};
use commands::{
    acknowledged, admit_agent, answer_kind, change_roles, membership, open_ticket, record_statuses,
    subscribe,
};
use display::{answer, lines, named, show_resources, show_run, show_ticket};
use goldenscript::{Argument, Context};
use mete_model::quota::Band;
use mete_model::{
    ClaimId, ClaimTerms, Constraints, FrameworkId, Keep, Partition, Resources, RolePath, RunId,
    Span, TaskPhase, Terms,
};
use mete_state::command::{AddMaster, Launch, LaunchTogether, SetMaster, StoreDelete, StorePut};
use mete_state::{AgentCondition, Caller, Command, DesiredMembership, Master, Outcome, Verdict};

/// The arguments of one line.
#[derive(Clone)]
struct Args {
    words: Vec<String>,
    pairs: Vec<(String, String)>,
}

impl Args {
    fn of(command: &goldenscript::Command) -> Self {
        let mut args = Self {
            words: Vec::new(),
            pairs: Vec::new(),
        };
        for arg in &command.args {
            match arg {
                Argument::Positional(word) => args.words.push(word.clone()),
                Argument::KeyValue(key, value) => args.pairs.push((key.clone(), value.clone())),
                _ => panic!("an argument of a new kind: {arg}"),
            }
        }
        args
    }

    fn get(&self, key: &str) -> Option<&str> {
        let pairs = self.pairs.iter().rev();
        let mut found = pairs.filter(|(name, _)| name == key);
        found.next().map(|(_, value)| value.as_str())
    }

    fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        let pairs = self.pairs.iter();
        pairs
            .filter(move |(name, _)| name == key)
            .map(|(_, value)| value.as_str())
    }

    fn number(&self, key: &str, or: u64) -> u64 {
        self.get(key).map_or(or, |text| text.parse().unwrap())
    }

    fn span(&self, key: &str) -> Option<Span> {
        self.get(key).map(|text| text.parse().unwrap())
    }

    fn roles(&self, key: &str) -> Vec<RolePath> {
        self.all(key).map(role).collect()
    }

    fn agent(&self) -> mete_model::AgentId {
        agent_id(number_of(&self.words[0]))
    }

    fn framework(&self) -> FrameworkId {
        framework_id(number_of(&self.words[0]))
    }

    fn rest(&self) -> impl Iterator<Item = &str> {
        self.words.iter().skip(1).map(String::as_str)
    }

    /// cpu in thousandths, memory in bytes, cores as a set, GPUs as `g1` or `g1/500`. With a task
    /// in front (`t1.cpu`) it is for that one only.
    fn resources(&self, task: &str) -> Resources {
        let own = |key: &str| {
            let own = format!("{task}.{key}");
            self.get(&own).or_else(|| self.get(key)).map(str::to_owned)
        };
        let cores = own("cores").unwrap_or_default();
        let named: u64 = cores.parse::<mete_model::CpuSet>().unwrap().len().into();
        let cpu = own("cpu").map_or(named * 1000, |text| text.parse().unwrap());
        let memory = own("memory").map_or(0, |text| text.parse().unwrap());
        let own_gpu = format!("{task}.gpu");
        let mut gpus: Vec<_> = self.all("gpu").chain(self.all(&own_gpu)).map(gpu).collect();
        gpus.sort();
        let held = resources(cpu, memory, &cores, gpus);
        licensed(held, self.number("licences", 0))
    }
}

fn gpu(text: &str) -> mete_model::DeviceShare {
    let (id, milli) = text.split_once('/').unwrap_or((text, "1000"));
    device(id, milli.parse().unwrap())
}

fn number_of(name: &str) -> u128 {
    name[1..].parse().unwrap()
}

fn run_of(text: &str) -> RunId {
    let (task, attempt) = text.split_once('@').unwrap_or((text, "1"));
    run_id(&format!("{task}#{attempt}"))
}

fn framework_run(text: &str) -> (FrameworkId, RunId) {
    let (framework, run) = text.split_once('/').unwrap();
    (framework_id(number_of(framework)), run_of(run))
}

fn band_of(word: &str) -> Band {
    let mut all = Band::ALL.into_iter();
    all.find(|band| band.as_str() == word).unwrap()
}

fn phase_of(word: &str) -> TaskPhase {
    let mut all = TaskPhase::ALL.into_iter();
    all.find(|phase| phase.word() == word).expect("a phase")
}

#[derive(Default)]
struct Script {
    cluster: Cluster,
    /// Each framework's incarnation from its last subscription.
    incarnations: BTreeMap<FrameworkId, u64>,
}

impl Script {
    fn caller(&self, args: &Args) -> Caller {
        let framework = args.framework();
        let known = self.incarnations.get(&framework).copied().unwrap_or(1);
        Caller {
            framework,
            incarnation: args.number("incarnation", known),
            call: args.number("call", 0),
            answered: args.number("answered", 0),
        }
    }

    fn command(&self, name: &str, args: &Args) -> Option<Command> {
        let actor = || "ops".to_owned();
        Some(match name {
            "admit-agent" => admit_agent(args),
            "set-agent-condition" => Command::SetAgentCondition {
                agent: args.agent(),
                condition: match args.words[1].as_str() {
                    "ready" => AgentCondition::Ready,
                    "unreachable" => AgentCondition::Unreachable,
                    _ => AgentCondition::Gone,
                },
            },
            "mark-replaceable" => Command::MarkReplaceable {
                agent: args.agent(),
            },
            "remove-agent" => Command::RemoveAgent {
                agent: args.agent(),
                actor: actor(),
            },
            "deactivate-agent" => Command::DeactivateAgent {
                agent: args.agent(),
                pause: args.span("pause"),
                reason: args.get("reason").unwrap_or_default().to_owned(),
                actor: args.get("actor").unwrap_or("ops").to_owned(),
            },
            "reactivate-agent" => Command::ReactivateAgent {
                agent: args.agent(),
                actor: actor(),
            },
            "subscribe" => subscribe(args),
            "disconnect" => Command::Disconnect {
                framework: args.framework(),
                incarnation: self.caller(args).incarnation,
            },
            "update-framework" => self.update_framework(args),
            "update-demand" => self.update_demand(args),
            "suppress" => self.suppress(args, true),
            "revive" => self.suppress(args, false),
            "suppress-by-operator" => Command::SuppressByOperator {
                framework: args.framework(),
                suppress: args.roles("suppress"),
                revive: args.roles("revive"),
                persists: true,
                actor: actor(),
            },
            "launch" => self.launch(args),
            "launch-together" => self.launch_together(args),
            "kill" => Command::Kill {
                caller: self.caller(args),
                runs: args.rest().map(run_of).collect(),
                grace: args.span("grace"),
                reason: String::new(),
            },
            "kill-by-operator" => Command::KillByOperator {
                runs: args.words.iter().map(|word| framework_run(word)).collect(),
                grace: args.span("grace"),
                reason: String::new(),
                actor: actor(),
            },
            "record-statuses" => record_statuses(args),
            "acknowledge" => Command::Acknowledge {
                caller: self.caller(args),
                items: acknowledged(args),
            },
            "record-time-limit" => Command::RecordTimeLimit {
                caller: self.caller(args),
                runs: args.rest().map(run_of).collect(),
                limit: args.span("limit"),
                labels: std::collections::BTreeMap::new(),
            },
            "resize" => crate::support::resize(
                self.caller(args),
                run_of(&args.words[1]),
                args.resources(&args.words[1]),
            ),
            "write-store" => self.write_store(args),
            "teardown" => Command::Teardown {
                caller: self.caller(args),
            },
            "remove-framework" => Command::RemoveFramework {
                framework: args.framework(),
                actor: actor(),
            },
            "expire-framework" => Command::ExpireFramework {
                framework: args.framework(),
                incarnation: self.caller(args).incarnation,
            },
            "set-role" => Command::SetRole {
                path: role(&args.words[0]),
                weight_milli: args.get("weight").map(|text| text.parse().unwrap()),
                actor: actor(),
            },
            "change-roles" => change_roles(args),
            "remove-role" => Command::RemoveRole {
                path: role(&args.words[0]),
                actor: actor(),
            },
            "open-ticket" => open_ticket(args),
            "answer-reclaim" => Command::AnswerReclaim {
                caller: self.caller(args),
                ticket: args.words[1].parse().unwrap(),
                response: answer_kind(args),
            },
            "evict-ticket" => Command::EvictTicket {
                ticket: args.words[0].parse().unwrap(),
            },
            "expire-ticket" => Command::ExpireTicket {
                ticket: args.words[0].parse().unwrap(),
            },
            "cancel-ticket" => Command::CancelTicket {
                ticket: args.words[0].parse().unwrap(),
                keep: u32::try_from(args.number("keep", 0)).unwrap(),
                reason: "asked for".to_owned(),
                actor: actor(),
            },
            "drain-agent" => Command::DrainAgent {
                agent: args.agent(),
                within: args.span("within").unwrap_or(Span::minutes(10)),
                kill_grace: args.span("grace").unwrap_or(Span::seconds(10)),
                actor: actor(),
            },
            "end-drain" => Command::EndDrain {
                agent: args.agent(),
                actor: actor(),
            },
            "add-master" => Command::AddMaster(AddMaster {
                address: args.words[0].clone(),
                membership: membership(args).unwrap_or(DesiredMembership::Voter),
                replaces: args.number("replaces", 0),
                above: args.number("above", 0),
                actor: actor(),
            }),
            "set-master" => Command::SetMaster(SetMaster {
                node: args.words[0].parse().unwrap(),
                address: args.get("address").map(str::to_owned),
                membership: membership(args),
                replaces: args.get("replaces").map(|text| text.parse().unwrap()),
                store_id: args.get("store").map(|text| text.parse().unwrap()),
                actor: actor(),
            }),
            "remove-master" => Command::RemoveMaster {
                node: args.words[0].parse().unwrap(),
                actor: actor(),
            },
            "raise-level" => Command::RaiseLevel {
                level: args.words[0].parse().unwrap(),
            },
            "tick" => Command::Tick,
            _ => return None,
        })
    }

    fn update_framework(&self, args: &Args) -> Command {
        let mut settings = settings(&[]);
        settings.roles = args.roles("role");
        settings.suppressed = args.roles("suppressed");
        settings.failover_timeout = args.span("timeout");
        Command::UpdateFramework {
            caller: self.caller(args),
            settings,
        }
    }

    /// `c1=3` puts a claim of three; `cpu`, `cores`, `gpu=class/count/milli`, `licences` its shape.
    fn update_demand(&self, args: &Args) -> Command {
        let role = args.get("role").unwrap_or("batch");
        let claims = args
            .pairs
            .iter()
            .filter(|(key, _)| key.starts_with('c') && key != "cpu");
        let put = |(id, count): &(String, String)| {
            let mut claim = claim(id, role, args.number("cpu", 1000), count.parse().unwrap());
            for gpu in args.all("gpu") {
                let numbers: Vec<u32> = gpu.split('/').map(|n| n.parse().unwrap()).collect();
                claim
                    .shape
                    .devices
                    .push(want("gpu", numbers[0], numbers[1]));
            }
            claim.shape.counted = licences(args.number("licences", 0));
            let mut constraints = Constraints::default();
            args.all("where")
                .for_each(|text| constraints.add(text).unwrap());
            claim.terms = Terms::from(ClaimTerms {
                min: u32::try_from(args.number("min", 1)).unwrap(),
                band: args.get("band").map_or(Band::Batch, band_of),
                constraints,
                barrier: args.number("barrier", 0) > 0,
                ..ClaimTerms::default()
            });
            claim
        };
        Command::UpdateDemand {
            caller: self.caller(args),
            version: args.number("version", 0),
            upsert: claims.map(put).collect(),
            remove: args.all("remove").map(claim_id).collect(),
        }
    }

    fn suppress(&self, args: &Args, suppressed: bool) -> Command {
        Command::Suppress {
            caller: self.caller(args),
            roles: args.rest().map(role).collect(),
            suppressed,
        }
    }

    fn launch(&self, args: &Args) -> Command {
        let claim: Option<ClaimId> = args.get("claim").map(claim_id);
        let tasks = args.words[2..].iter();
        let partition = Partition {
            replace_after: args.span("after"),
            keep: args
                .get("keep")
                .map_or(Keep::Newest, |text| text.parse().unwrap()),
            stop_if_silent: args.span("silent"),
        };
        let one = |name: &String| {
            let mut task = task(run_of(name), claim.clone(), args.resources(name));
            Arc::make_mut(&mut task.spec).partition = partition;
            if args.get("containers").is_some() {
                crate::support::contain(&mut task);
            }
            task.replaces = args.get("replaces").map(run_of);
            task
        };
        Command::Launch(Launch {
            caller: self.caller(args),
            role: role(args.get("role").unwrap_or("batch")),
            agent: agent_id(number_of(&args.words[1])),
            topology_epoch: args.number("epoch", 1),
            tasks: tasks.map(one).collect(),
            each_alone: args.get("mode") == Some("each"),
        })
    }

    /// As `launch`, with the agent of each part before its tasks: `f1 a1 t1 t2 a2 t3`.
    fn launch_together(&self, args: &Args) -> Command {
        let is_agent = |word: &&String| word.starts_with('a');
        let mut parts: Vec<Launch> = Vec::new();
        let mut rest = args.words[1..].iter().peekable();
        while let Some(agent) = rest.next() {
            let tasks = std::iter::from_fn(|| rest.next_if(|word| !is_agent(word)));
            let mut part = args.clone();
            part.words = vec![args.words[0].clone(), agent.clone()];
            part.words.extend(tasks.cloned());
            if let Command::Launch(launch) = self.launch(&part) {
                parts.push(launch);
            }
        }
        let others = parts.split_off(1);
        let first = parts.remove(0);
        Command::LaunchTogether(LaunchTogether { first, others })
    }

    /// `put=key/value/expected`, `delete=key/expected`; `expected` is optional. `bytes=n` sets each
    /// value's length.
    fn write_store(&self, args: &Args) -> Command {
        let length = usize::try_from(args.number("bytes", 0)).unwrap();
        let put = |text: &str| {
            let parts: Vec<&str> = text.split('/').collect();
            let mut value = parts.get(1).unwrap_or(&"").as_bytes().to_vec();
            value.resize(value.len().max(length), b'x');
            StorePut {
                key: parts[0].as_bytes().to_vec(),
                value,
                expected: parts.get(2).map(|text| text.parse().unwrap()),
            }
        };
        let delete = |text: &str| {
            let (key, expected) = text.split_once('/').unwrap_or((text, ""));
            StoreDelete {
                key: key.as_bytes().to_vec(),
                expected: expected.parse().ok(),
            }
        };
        Command::WriteStore {
            caller: self.caller(args),
            puts: args.all("put").map(put).collect(),
            deletes: args.all("delete").map(delete).collect(),
        }
    }

    fn show_master(master: &Master) -> String {
        let (node, address, membership) = (master.node, &master.address, master.membership);
        let store_id = Some(master.store_id).filter(|store_id| *store_id != 0);
        let store_id = store_id.map_or(String::new(), |store_id| format!(" store {store_id}"));
        format!(
            "{node} {address} {membership:?} replaces {}{store_id}",
            master.replaces
        )
    }

    /// Prints part of the state without applying a command.
    fn show(&self, args: &Args) -> String {
        let state = &self.cluster.state;
        let named = |at: usize| number_of(&args.words[at]);
        match args.words[0].as_str() {
            "run" => show_run(self, framework_id(named(1)), &run_of(&args.words[2])),
            "time-limit" => {
                let run = state.run(framework_id(named(1)), &run_of(&args.words[2]));
                format!("{:?}", run.unwrap().spec.time_limit.map(|limit| limit.0))
            }
            "agent" => match state.agent(agent_id(named(1))) {
                None => "none".to_owned(),
                Some(agent) => format!(
                    "{} {:?} since {} free {} granted {}",
                    agent.node_name,
                    agent.condition,
                    agent.since.0,
                    show_resources(state.free(agent.id).unwrap()),
                    show_resources(state.granted(agent.id).unwrap()),
                ),
            },
            "activity" => match state.agent(agent_id(named(1))) {
                None => "none".to_owned(),
                Some(agent) => format!("{:?}", agent.activity),
            },
            "framework" => match state.framework(framework_id(named(1))) {
                None => "none".to_owned(),
                Some(framework) => format!(
                    "{} incarnation {} roles {:?} suppressed {:?} away {:?} demand {}",
                    framework.name,
                    framework.incarnation,
                    framework.settings.roles,
                    framework.settings.suppressed,
                    framework.away.map(|at| at.0),
                    framework.demand_version,
                ),
            },
            "masters" => {
                let shown = state.masters().map(Self::show_master);
                let last = format!("last {} level {}", state.last_master(), state.level());
                lines(shown.chain([last]))
            }
            "ticket" => show_ticket(state, args.words[1].parse().unwrap()),
            "available" => {
                let available = state.available(agent_id(named(1))).unwrap();
                show_resources(&available)
            }
            "role" => {
                let path = role(&args.words[1]);
                let used = state.used_by_role(&path);
                let used: Vec<String> = used
                    .iter()
                    .map(|(kind, amount)| format!("{kind}={amount}"))
                    .collect();
                format!("used {}", used.join(" "))
            }
            "quotas" => {
                let lines = state.roles().map(|role| {
                    let quota = &role.quota;
                    let (guarantee, reserve, limit) =
                        (&quota.guarantee, &quota.reserve, &quota.limit);
                    format!(
                        "{} guarantee {guarantee:?} reserve {reserve:?} limit {limit:?}",
                        role.path
                    )
                });
                lines.collect::<Vec<_>>().join("\n")
            }
            "claim" => match state.claim(framework_id(named(1)), &claim_id(&args.words[2])) {
                None => "none".to_owned(),
                Some(record) => format!(
                    "count {} launched {} remaining {}",
                    record.claim.count,
                    record.launched,
                    record.remaining()
                ),
            },
            "store" => {
                let framework = framework_id(named(1));
                let mut out = format!("{} bytes", state.store_bytes(framework));
                for record in state.store_list(framework, b"", None) {
                    let key = String::from_utf8_lossy(&record.key);
                    write!(out, " {key}@{}", record.revision).unwrap();
                }
                out
            }
            other => panic!("cannot show '{other}'"),
        }
    }

    fn read(&mut self, name: &str, args: &Args) -> String {
        let state = &self.cluster.state;
        match name {
            "show" => self.show(args),
            "owed" => lines(
                crate::support::owed(state)
                    .iter()
                    .map(|effect| format!("{effect:?}")),
            ),
            "replaceable" => match state.replaceable_agents(self.cluster.clock).next() {
                Some(agent) => format!("{agent:?}"),
                None => "none".to_owned(),
            },
            "due" => lines(
                state
                    .due(self.cluster.clock)
                    .iter()
                    .map(|due| format!("{due:?}")),
            ),
            "wait" => {
                let span: Span = args.words[0].parse().unwrap();
                self.cluster.clock = self.cluster.clock.after(span);
                String::new()
            }
            other => panic!("no such command: {other}"),
        }
    }
}

impl goldenscript::Runner for Script {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _context: &Context,
    ) -> Result<String, Box<dyn Error>> {
        let args = Args::of(command);
        let Some(step) = self.command(&command.name, &args) else {
            let shown = self.read(&command.name, &args);
            return Ok(named(shown));
        };
        let result = self.cluster.step(step);
        if let Ok(Outcome {
            verdict:
                Verdict::Subscribed {
                    framework,
                    incarnation,
                    ..
                },
            ..
        }) = &result
        {
            self.incarnations.insert(*framework, *incarnation);
        }
        Ok(named(answer(&result)))
    }
}

#[test]
fn golden_scripts() {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut count = 0;
    for noun in std::fs::read_dir(scripts).unwrap() {
        for scenario in std::fs::read_dir(noun.unwrap().path()).unwrap() {
            let path = scenario.unwrap().path();
            eprintln!("script {}", path.display());
            goldenscript::run(&mut Script::default(), &path).unwrap();
            count += 1;
        }
    }
    assert!(count > 20, "only {count} scripts were found");
}
