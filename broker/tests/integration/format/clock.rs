//! The stored forms of clock jumps and retained values.

use mete_state::timeline::Timeline;

use super::*;

fn holdback() -> mete_model::quota::Holdback {
    let cpus = |amount| [(mete_model::quota::Kind::Cpu, amount)].into();
    let framework = mete_model::FrameworkId(uuid::Uuid::from_u128(1));
    mete_model::quota::Holdback {
        role: "ml".parse().unwrap(),
        cooldown: Span(5),
        width: cpus(6),
        claim: Some((framework, "c".parse().unwrap())),
        need: cpus(7),
        room: cpus(8),
    }
}

pub(super) fn holdback_records() -> Vec<Part> {
    let meta = Meta {
        holdbacks: vec![holdback()],
        ..Meta::default()
    };
    vec![Part::Meta(meta)]
}

pub(super) fn samples() -> [(&'static str, Stamped); 7] {
    let account = mete_state::accounting::Account::new("u1".into(), "ml".parse().unwrap());
    let at = Timestamp(9);
    let run = (
        mete_model::FrameworkId(uuid::Uuid::from_u128(1)),
        mete_model::RunId::new("t".parse().unwrap(), 1),
    );
    let owners = [Some(Some("ml".parse().unwrap())), Some(None), None];
    let marks = owners.map(|it| (run.clone(), it.map(mete_model::quota::Ownership::new)));
    let step = Command::MoveClock {
        by: -5,
        outage: true,
        actor: "ops".to_owned(),
    };
    [
        ("set-holdbacks", Command::SetHoldbacks(vec![holdback()])),
        ("move-clock", step),
        ("mark-runs", Command::MarkRuns(marks.into())),
        (
            "end-suspensions",
            Command::EndSuspensions {
                runs: vec![run.clone()],
                evicts: true,
            },
        ),
        (
            "move-run",
            Command::MoveRun {
                run,
                to: mete_model::AgentId(uuid::Uuid::from_u128(2)),
                within: Span(7),
                actor: "ops".to_owned(),
            },
        ),
        ("agent-timeout", Command::SetAgentTimeout(Span(3))),
        (
            "idle-gpus",
            Command::ChargeIdleGpus(vec![(account, Span(4))]),
        ),
    ]
    .map(|(name, command)| (name, Stamped { at, command }))
}

pub(super) fn records() -> Vec<Part> {
    let timeline = Timeline {
        outages: vec![Timestamp(1)..Timestamp(2), Timestamp(3)..Timestamp(4)],
        skipped: Span(5),
        agent_timeout: Span(6),
    };
    vec![
        Part::Meta(Meta::default()),
        Part::Timeline(timeline),
        Part::Retained("batch".to_owned(), vec![7]),
    ]
}

#[test]
fn clock_round_trips() {
    for (_, stamped) in samples() {
        assert_eq!(decode_command(&encode_command(&stamped)).unwrap(), stamped);
    }
    for records in [records(), holdback_records()] {
        assert_eq!(read(&written(&records)).unwrap(), records);
    }
}
