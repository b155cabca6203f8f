//! Feature level 7 in the log and in snapshots: sharing settings, owned nodes, recent usage,
//! preemption costs and ticket revisions.

use mete_model::PreemptionCost;
use mete_model::quota::sharing::{Inheritable, Sharing};
use mete_state::NodeOwner;
use mete_state::command::TicketRevision;
use mete_state::recent_usage::{RoleUsage, UsageDecay};

use super::*;

fn sharing() -> Sharing {
    Sharing {
        default_reclaim: Some(ReclaimPolicy::Guarantee),
        default_grace: Some(Span::ZERO),
        default_max_band: Band::ALL.last().copied(),
        nodes: ["n1".to_owned()].into(),
        pool_nodes: 2,
        pool: vec!["rack=a|b".parse().unwrap()],
        protect_for: Some(Span(7000)),
        usage_half_life: Some(Span::ZERO),
        usage_weights: [(Kind::Cpu, 500)].into(),
        inherited: [Inheritable::Grace].into(),
        ..Sharing::default()
    }
}

fn cost() -> PreemptionCost {
    let mut cost = PreemptionCost::default().priority(-3).group("g");
    (cost.protected, cost.keeps_work) = (true, true);
    cost
}

/// The commands, with their names in the corpus.
pub(super) fn samples() -> [(&'static str, Stamped); 3] {
    let rng = &mut Generator::new(3);
    let mut roles = extras::command().command;
    if let Command::ChangeRoles(change) = &mut roles {
        change.root.sharing.unset.insert("protect_for");
        for patch in change.roles.values_mut().flatten() {
            patch.sharing.set = sharing();
        }
    }
    let set_cost = Command::SetPreemptionCost {
        caller: caller(rng),
        runs: vec![rng.run()],
        cost: Some(cost()),
    };
    let revise = Command::ReviseTickets(vec![TicketRevision {
        ticket: TicketId(5),
        basis: 6,
        places: vec![PlacePlan {
            agent: rng.agent(),
            slots: vec![rng.resources()],
            victims: vec![(rng.framework(), rng.run())],
        }],
        frees_quota: mete_state::QuotaKinds(vec![Kind::Cpu]),
        by_band: true,
    }]);
    let at = Timestamp(1);
    [
        ("sharing", roles),
        ("preemption-cost", set_cost),
        ("revise-tickets", revise),
    ]
    .map(|(name, command)| (name, Stamped { at, command }))
}

pub(super) fn records() -> Vec<Part> {
    let rng = &mut Generator::new(3);
    let role = rng.role();
    let mut parts = extras::records();
    if let [Part::Meta(meta), Part::Role(record), ..] = &mut parts[..] {
        meta.root.sharing = sharing().into();
        let explicit = [Inheritable::Reclaim].into();
        record.quota.sharing = Sharing {
            explicit,
            ..sharing()
        }
        .into();
    }
    let spec = TaskSpec {
        preemption_cost: Some(cost()),
        ..TaskSpec::default()
    };
    parts.push(Part::Run(run(rng, &Arc::new(spec))));
    let mut usage = Box::<RoleUsage>::default();
    usage.own.held.insert(Kind::Cpu, 1000);
    usage.below.mean.0.insert(Kind::Memory, u128::MAX);
    let agent = mete_model::AgentId(uuid::Uuid::from_u128(1));
    parts.extend([
        Part::NodeOwner(NodeOwner {
            agent,
            role,
            revision: 4,
        }),
        Part::UsageDecay(UsageDecay {
            since: Timestamp(1),
            half_life: Span(2),
        }),
        Part::RoleUsage(usage),
    ]);
    parts
}

#[test]
fn sharing_round_trips() {
    for (_, stamped) in samples() {
        assert_eq!(decode_command(&encode_command(&stamped)).unwrap(), stamped);
    }
    assert_eq!(read(&written(&records())).unwrap(), records());
}
