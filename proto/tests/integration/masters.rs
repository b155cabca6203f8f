//! The order in which masters are tried.

use mete_proto::masters::Masters;

const MAX_LEARNED_MASTERS: usize = 64;

fn addresses<const N: usize>(names: [&str; N]) -> Vec<String> {
    names.map(str::to_owned).to_vec()
}

fn tried(masters: &mut Masters, times: usize) -> Vec<String> {
    let tried = (0..times).map(|_| masters.next_address());
    tried.map(|address| address.expect("one")).collect()
}

#[test]
fn hint_precedes_round_robin_once() {
    let mut masters = Masters::new(addresses(["a", "b"]));
    assert_eq!(tried(&mut masters, 1), ["a"]);
    masters.prefer("c".to_owned());
    assert_eq!(tried(&mut masters, 4), ["c", "b", "a", "b"]);
    assert_eq!(Masters::new(Vec::new()).next_address(), None);
}

#[test]
fn learned_masters_precede_configured_ones() {
    let mut masters = Masters::new(addresses(["old", "a"]));
    let changed = masters.learn(&addresses(["a", "", "b", "c", "b"]));
    assert!(changed.is_some());
    assert_eq!(tried(&mut masters, 4), ["b", "c", "a", "old"]);

    assert_eq!(masters.learn(&[]), None, "nothing is no news");
    let many: Vec<String> = (0..1_000).map(|n| format!("m{n}")).collect();
    let known = masters.learn(&many).map(<[String]>::len);
    assert_eq!(known, Some(MAX_LEARNED_MASTERS + 2), "bounded");
}

#[test]
fn unresponsive_master_stays_last() {
    let mut masters = Masters::new(addresses(["a", "b", "c"]));
    masters.doubt("a");
    assert_eq!(masters.learn(&addresses(["a", "b", "c"])), None);
    assert_eq!(tried(&mut masters, 3), ["b", "c", "a"]);

    masters.learn(&addresses(["a", "b", "c", "d"]));
    assert_eq!(tried(&mut masters, 4), ["d", "b", "c", "a"]);
}
