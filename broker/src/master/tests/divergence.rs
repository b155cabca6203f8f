//! Invariant violations and divergence between masters are detected, reported, and stop new offers.

use mete_model::GrantId;
use mete_proto::explain::v1 as wire;
use mete_state::{Part, State};

use super::trio::Trio;
use super::world::*;
use crate::admin::cluster::troubles;
use crate::event::PeerHealth;
use crate::master::Master;
use crate::replica::Encoding;

fn said(master: &Master) -> String {
    troubles(master).join("; ")
}

/// Two minutes in which something is written now and then: the state's clock moves with commands.
fn pass_minutes(world: &mut World, agent: &mut Agent) {
    for _ in 0..4 {
        world.pass_alive(30_000, &mut [agent]);
        let revision = world.master.replica().applied_index();
        world.set_role(&format!("r{revision}"));
    }
}

/// The state with all its runs changed, as a defect would do it.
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
    super::why::ask(world, wire::Subject::Claim, claim).await
}

#[tokio::test]
async fn a_state_that_breaks_its_rules_is_said_and_stops_new_offers_until_it_is_right() {
    let inline = |config: &mut crate::config::Config| config.replica.encoding = Encoding::Inline;
    let mut world = World::new().restart_with(inline).unwrap();
    let (mut agent, mut framework) = world.running();
    pass_minutes(&mut world, &mut agent);
    assert_eq!(said(&world.master), "");

    let grant = world.read(|state| state.all_runs().next().map(|run| run.grant));
    change_runs(&world, |run| run.grant = GrantId(u64::MAX));
    pass_minutes(&mut world, &mut agent);
    let warning = said(&world.master);
    let parts = ["STATE_BROKEN: the state of master 1", "I7", "no new offers"];
    assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");

    framework.hears();
    world.demand(&mut framework, vec![claim("more", "a", 1000, 1)]);
    world.pass_alive(5_000, &mut [&mut agent]);
    assert_eq!(framework.offers().len(), 0);
    let reason = why(&mut world, "f/more").await.reasons.remove(0);
    assert_eq!(reason.code, "STATE_BROKEN", "{reason:?}");

    change_runs(&world, |run| run.grant = grant.unwrap());
    pass_minutes(&mut world, &mut agent);
    assert_eq!(said(&world.master), "");
    assert!(!framework.offers().is_empty());
}

#[test]
fn masters_with_different_states_are_named_and_offers_go_on_only_with_a_majority() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.write_for(130_000);
    assert_eq!(said(trio.master(1)), "");

    trio.meddle(2);
    trio.write_for(70_000);
    let warning = said(trio.master(1));
    let parts = [
        "STATE_BROKEN: masters 1 and 2 hold different states",
        "offers continue",
    ];
    assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");
    assert!(!trio.master(1).leader().unwrap().are_offers_stopped());

    // Now the leader is the one that nobody agrees with.
    trio.meddle(3);
    trio.write_for(70_000);
    let warning = said(trio.master(1));
    let parts = [
        "masters 1 and 2 hold",
        "masters 1 and 3 hold",
        "no new offers",
    ];
    assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");
    assert!(trio.master(1).leader().unwrap().are_offers_stopped());
}

#[test]
fn what_a_master_said_before_it_was_gone_stops_nothing_and_is_not_shown() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.write_for(2_000);
    let broken = PeerHealth {
        space_low: true,
        state_broken: true,
        ..PeerHealth::default()
    };
    trio.says(2, broken);
    let are_stopped = |trio: &Trio| trio.master(1).leader().unwrap().are_offers_stopped();
    trio.until("offers stop", are_stopped);
    let warning = said(trio.master(1));
    let parts = ["master 2 reports that its state violates", "nearly full"];
    assert!(parts.iter().all(|part| warning.contains(part)), "{warning}");

    trio.cut_off(2);
    trio.until("offers continue", |trio| !are_stopped(trio));
    assert_eq!(said(trio.master(1)), "");

    // Nor does it count when it is back, and has not yet said how it is now.
    trio.says_hello(2);
    for _ in 0..10 {
        trio.turn();
        assert!(!are_stopped(&trio));
        assert_eq!(said(trio.master(1)), "");
    }
}

#[test]
fn a_broken_rule_in_one_masters_memory_stops_no_offers_of_the_next_leader() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.write_for(70_000);
    trio.break_rules(1);
    trio.write_for(70_000);
    let transferee = trio.leader().expect("one leads");
    assert_ne!(transferee, 1);

    let leader = trio.master(transferee);
    let warning = said(leader);
    assert!(
        warning.contains("master 1 reports that its state"),
        "{warning}"
    );
    assert!(!leader.leader().unwrap().are_offers_stopped(), "{warning}");
}

#[test]
fn a_leader_whose_state_a_majority_does_not_share_hands_over_to_one_of_them() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.meddle(1);
    trio.write_for(70_000);
    let transferee = trio.leader().expect("one leads");
    assert_ne!(transferee, 1, "it answers from a state that is wrong");

    let leader = trio.master(transferee);
    assert!(!leader.leader().unwrap().are_offers_stopped());
    let warning = said(leader);
    let apart = format!("masters {transferee} and 1 hold different states");
    assert!(
        warning.contains(&apart) && warning.contains("offers continue"),
        "{warning}"
    );
}
