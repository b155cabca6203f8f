//! Checks resource accounting from the machines' side: no core, device or byte is held twice, and
//! no run starts twice.
//!
//! The state's own accounting is covered by its invariants, which the simulation checks
//! periodically. During the final replay, each granted launch is also checked against the state
//! before it.

use std::collections::BTreeMap;

use mete_agent::core::RunKey;
use mete_model::{ClaimId, Code, Inventory, Resources};
use mete_state::command::Launch;
use mete_state::{AgentCondition, Outcome, Rejection, State, Verdict};

/// The machine on which each run started.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    machines: BTreeMap<RunKey, usize>,
}

impl Ledger {
    /// Checks a starting run against the machine's other runs, some of which may be stopping.
    pub(crate) fn started<'a>(
        &mut self,
        agent: usize,
        key: &RunKey,
        resources: &Resources,
        inventory: &Inventory,
        others: impl Iterator<Item = (&'a RunKey, &'a Resources, bool)>,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        if let Some(before) = self.machines.insert(key.clone(), agent) {
            violations.push(format!(
                "{key} starts on machine {agent}, but already started on {before}"
            ));
        }
        let mut sum = resources.clone();
        for (other, held, is_ending) in others {
            let cores = held.cores.intersection(&resources.cores);
            if !cores.is_empty() {
                violations.push(format!(
                    "cores {cores} of machine {agent} are held by {other} and given to {key}"
                ));
            }
            for share in &resources.devices {
                let theirs = held.devices.iter().filter(|it| it.id == share.id);
                let milli: u32 = theirs.map(|it| it.milli).sum();
                if milli + share.milli > 1000 {
                    violations.push(format!(
                        "device {} of machine {agent} is held by {other} and given to {key}",
                        share.id
                    ));
                }
            }
            // A run that the master has given up may still be stopping. Named resources must wait
            // for it; amounts need not.
            if !is_ending {
                sum.add(held);
            }
        }
        // A machine that has shrunk may be over-committed by what ran before.
        let total = &inventory.total;
        let over = sum.cpu > total.cpu || sum.memory > total.memory || sum.disk > total.disk;
        if over && inventory.topology_epoch == 1 {
            violations.push(format!(
                "starting {key} overcommits machine {agent}: {sum:?} held of {total:?}"
            ));
        }
        violations
    }

    /// Runs that began anywhere.
    pub(crate) fn runs(&self) -> usize {
        self.machines.len()
    }
}

/// Returns the reasons why a granted launch should have been refused, given the state before it.
pub(crate) fn launch_violations(
    before: &State,
    launch: &Launch,
    result: &Result<Outcome, Rejection>,
) -> Vec<String> {
    let Ok(Outcome {
        verdict: Verdict::Launched(verdicts),
        revision,
        ..
    }) = result
    else {
        return Vec::new();
    };
    if *revision <= before.revision() {
        // A repeated call was already checked at its first index.
        return Vec::new();
    }
    let (agent, framework) = (launch.agent, launch.caller.framework);
    let is_ready = before
        .agent(agent)
        .is_some_and(|agent| agent.condition == AgentCondition::Ready);
    let mut left = before.free(agent).cloned().unwrap_or_default();
    let mut licences = before.counted_free();
    let mut used: BTreeMap<&ClaimId, u32> = BTreeMap::new();
    let mut violations = Vec::new();
    for (task, verdict) in launch.tasks.iter().zip(verdicts) {
        if verdict.code != Code::Ok {
            continue;
        }
        let run = &task.run;
        if !is_ready {
            violations.push(format!(
                "{run} was granted on agent {agent}, which is not ready"
            ));
        }
        if let Err(shortage) = left.subtract(&task.resources) {
            violations.push(format!("{run} was granted on agent {agent}: {shortage}"));
        }
        let taken = &task.resources.counted;
        if let Some((name, want, have)) = licences.shortage(taken) {
            let name = name.as_str();
            violations.push(format!(
                "{run} was granted {want} licences of {name}, and {have} were free"
            ));
        }
        licences.subtract(taken);
        if let Some(id) = &task.claim {
            let used = used.entry(id).or_default();
            let claim = before.claim(framework, id);
            if claim.is_none_or(|claim| claim.remaining() <= *used) {
                violations.push(format!(
                    "{run} was granted beyond what claim '{id}' asks for"
                ));
            }
            *used += 1;
        }
    }
    violations
}
