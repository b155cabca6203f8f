//! A cluster of five masters survives the loss of any two at once.

use super::Writes;
use crate::support::trio::Trio;

const FIVE: [u64; 5] = [1, 2, 3, 4, 5];

#[test]
fn tolerates_two_failures() {
    let mut five = Trio::start_of(&FIVE);
    let mut writes = Writes::default();
    writes.add(&five);
    let leader = five.wait_for_leader();
    let mut others = FIVE.into_iter().filter(|master| *master != leader);
    let (second, third) = (others.next().expect("four"), others.next().expect("four"));

    five.kill(leader);
    five.kill(second);
    writes.add(&five);

    five.kill(third);
    let refused = ["quota", "set", "never", "--timeout", "3s"];
    let refused = five.site.mete(&refused);
    assert!(matches!(refused.code, 4 | 7), "two of five: {refused}");

    // Restarting any one master restores the quorum.
    five.restart(leader);
    writes.add(&five);
    five.restart(second);
    five.restart(third);
    for master in FIVE {
        five.wait_until_caught_up(master);
    }
    writes.check(&five);
}
