//! Checks that masters at the same revision have the same state.

use std::collections::BTreeMap;

/// Everything one master lists from its own state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Replica {
    /// The revision at which all lists were read.
    pub(crate) revision: u64,
    /// Each object in full, by kind and key.
    pub(crate) objects: BTreeMap<(i32, String), String>,
}

/// Compares the replicas. Returns `Ok(false)` if their revisions differ.
pub(crate) fn check(replicas: &BTreeMap<u64, Replica>) -> Result<bool, String> {
    let mut all = replicas.iter();
    let Some((first, one)) = all.next() else {
        return Ok(false);
    };
    for (other, two) in all {
        if one.revision != two.revision {
            return Ok(false);
        }
        let keys = one.objects.keys().chain(two.objects.keys());
        for key in keys {
            let (left, right) = (one.objects.get(key), two.objects.get(key));
            if left != right {
                let revision = one.revision;
                return Err(format!(
                    "at revision {revision} {key:?} is {left:?} at m{first}, {right:?} at m{other}"
                ));
            }
        }
    }
    Ok(true)
}

#[test]
fn detects_divergence() {
    let replica = |revision, value: &str| Replica {
        revision,
        objects: [((1, "a".to_owned()), value.to_owned())].into(),
    };
    let compare = |one: Replica, two: Replica| check(&[(1, one), (2, two)].into());
    assert_eq!(compare(replica(5, "x"), replica(5, "x")), Ok(true));
    assert_eq!(
        compare(replica(5, "x"), replica(6, "y")),
        Ok(false),
        "not comparable"
    );
    assert!(compare(replica(5, "x"), replica(5, "y")).is_err());
    let empty = Replica {
        revision: 5,
        ..Replica::default()
    };
    assert!(
        compare(replica(5, "x"), empty).is_err(),
        "an object is missing"
    );
    assert_eq!(check(&BTreeMap::new()), Ok(false));
}
