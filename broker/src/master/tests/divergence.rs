//! Invariant violations and divergence between masters are detected, reported, and stop new offers.

use mete_model::GrantId;
use mete_proto::explain::v1 as wire;
use mete_state::{Part, State};

use super::trio::Trio;
use super::world::*;
use crate::admin::cluster::health_warnings;
use crate::event::PeerHealth;
use crate::master::Master;
use crate::replica::Encoding;

fn warnings(master: &Master) -> String {
    health_warnings(master).join("; ")
}

/// Passes two minutes with occasional writes, because only commands advance the state's clock.
fn pass_minutes(world: &mut World, agent: &mut Agent) {
    for _ in 0..4 {
        world.pass_alive(30_000, &mut [agent]);
        let revision = world.master.replica().applied_index();
        world.set_role(&format!("r{revision}"));
    }
}

/// Corrupts all runs in the state.
fn change_runs(world: &World, change: impl Fn(&mut mete_state::Run)) {
    let state = world.master.shared_state();
    let mut state = state.write();
    let parts = state.to_parts().map(|mut part| {
        if let Part::Run(run) = &mut part {
            change(run);
        }
        part
    });
    *state = State::from_parts(parts.collect::<Vec<_>>()).unwrap();
}

/// Asks why that claim waits.
async fn why(world: &mut World, claim: &str) -> wire::ExplainResponse {
    super::why::explain_object(world, wire::Subject::Claim, claim).await
}

#[tokio::test]
async fn violation_warns_and_stops_offers() {
    let inline = |config: &mut crate::config::Config| config.replica.encoding = Encoding::Inline;
    let mut world = World::new().restart_with(inline).unwrap();
    let (mut agent, mut framework) = world.running();
    pass_minutes(&mut world, &mut agent);
    assert_eq!(warnings(&world.master), "");

    let grant = world.read(|state| state.all_runs().next().map(|run| run.grant));
    change_runs(&world, |run| run.grant = GrantId(u64::MAX));
    pass_minutes(&mut world, &mut agent);
    let warning = warnings(&world.master);
    let parts = ["STATE_BROKEN: the state of master 1", "I7", "no new offers"];
    assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");

    framework.receive();
    world.demand(&mut framework, vec![claim("more", "a", 1000, 1)]);
    world.pass_alive(5_000, &mut [&mut agent]);
    assert_eq!(framework.offers().len(), 0);
    let reason = why(&mut world, "f/more").await.reasons.remove(0);
    assert_eq!(reason.code, "STATE_BROKEN", "{reason:?}");

    change_runs(&world, |run| run.grant = grant.unwrap());
    pass_minutes(&mut world, &mut agent);
    assert_eq!(warnings(&world.master), "");
    assert!(!framework.offers().is_empty());
}

#[test]
fn diverged_cluster_offers_only_with_majority() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.write_for(130_000);
    assert_eq!(warnings(trio.master(1)), "");

    trio.diverge(2);
    trio.write_for(70_000);
    let warning = warnings(trio.master(1));
    let parts = [
        "STATE_BROKEN: masters 1 and 2 hold different states",
        "offers continue",
    ];
    assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");
    assert!(!trio.master(1).leader().unwrap().are_offers_stopped());

    // Now no peer agrees with the leader.
    trio.diverge(3);
    trio.write_for(70_000);
    let warning = warnings(trio.master(1));
    let parts = [
        "masters 1 and 2 hold",
        "masters 1 and 3 hold",
        "no new offers",
    ];
    assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");
    assert!(trio.master(1).leader().unwrap().are_offers_stopped());
}

#[test]
fn unreachable_peers_report_is_ignored() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.write_for(2_000);
    let broken = PeerHealth {
        space_low: true,
        state_broken: true,
        ..PeerHealth::default()
    };
    trio.report_health(2, broken);
    let are_stopped = |trio: &Trio| trio.master(1).leader().unwrap().are_offers_stopped();
    trio.until("offers stop", are_stopped);
    let warning = warnings(trio.master(1));
    let parts = ["master 2 reports that its state violates", "nearly full"];
    assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");

    trio.cut_off(2);
    trio.until("offers continue", |trio| !are_stopped(trio));
    assert_eq!(warnings(trio.master(1)), "");

    // The old report is also ignored after it reconnects, before it sends a new one.
    trio.send_hello(2);
    for _ in 0..10 {
        trio.turn();
        assert!(!are_stopped(&trio));
        assert_eq!(warnings(trio.master(1)), "");
    }
}

#[test]
fn local_violation_spares_next_leader() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.write_for(70_000);
    trio.violate_invariant(1);
    trio.write_for(70_000);
    let transferee = trio.leader().expect("one leads");
    assert_ne!(transferee, 1);

    let leader = trio.master(transferee);
    let warning = warnings(leader);
    assert!(
        warning.contains("master 1 reports that its state"),
        "{warning}"
    );
    assert!(!leader.leader().unwrap().are_offers_stopped(), "{warning}");
}

#[test]
fn outvoted_leader_transfers_leadership() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.diverge(1);
    trio.write_for(70_000);
    let transferee = trio.leader().expect("one leads");
    assert_ne!(transferee, 1, "it answers from a state that is wrong");

    let leader = trio.master(transferee);
    assert!(!leader.leader().unwrap().are_offers_stopped());
    let warning = warnings(leader);
    let diverged = format!("masters {transferee} and 1 hold different states");
    assert!(
        warning.contains(&diverged) && warning.contains("offers continue"),
        "{warning}"
    );
}
