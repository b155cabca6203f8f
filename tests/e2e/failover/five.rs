//! A cluster of five masters survives the loss of any two at once.

use super::Promises;
use crate::support::trio::Trio;

const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

#[test]
fn two_of_five_masters_are_killed_at_once_and_a_third_one_only_stops_the_writing() {
    let mut five = Trio::start_of(&FIVE);
    let mut promises = Promises::default();
    promises.make(&five);
    let leader = five.wait_for_leader();
    let mut others = FIVE.into_iter().filter(|master| *master != leader);
    let (second, third) = (others.next().expect("four"), others.next().expect("four"));

    five.kill(leader);
    five.kill(second);
    promises.make(&five);

    five.kill(third);
    let refused = ["quota", "set", "never", "--timeout", "3s"];
    let refused = five.site.mete(&refused);
    assert!(matches!(refused.code, 4 | 7), "two of five: {refused}");

    // Any one of the dead makes a majority again.
    five.restart(leader);
    promises.make(&five);
    five.restart(second);
    five.restart(third);
    for master in FIVE {
        five.wait_until_caught_up(master);
    }
    promises.check(&five);
}
