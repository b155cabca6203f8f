//! The state machine of DRA ResourceClaims: which runs hold them and which driver call is due. It
//! does no I/O.
//!
//! When its last run ends, a claim is unprepared before anything else happens to it or its devices,
//! because the scheduler may already have reassigned both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use std::{fmt, io};

use mete_proto::internal::v1::{IssuedClaim, IssuedClaims};
use mete_proto::node::v1::DriverClaim;
use prost::Message as _;
use tokio::time::Instant;

use crate::kubelet::dra::{Device, Prepared};

/// The minimum and maximum of the exponential backoff after a failed call.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// A driver with this many claims left to unprepare gets no new ones.
const MAX_PENDING_UNPREPARES: usize = 1_024;

/// One driver's part of one claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) driver: String,
    pub(super) uid: String,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Key {
    fn of(claim: &DriverClaim) -> Self {
        Self {
            driver: claim.driver.clone(),
            uid: claim.uid.clone(),
            namespace: claim.namespace.clone(),
            name: claim.name.clone(),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (namespace, name) = (&self.namespace, &self.name);
        write!(
            f,
            "ResourceClaim {namespace}/{name}, driver {}",
            self.driver
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    Prepare,
    Unprepare,
}

#[derive(Debug, Default, PartialEq)]
enum Stage {
    /// The driver knows nothing of it.
    #[default]
    New,
    /// Prepare was called and may have partly succeeded.
    Issued,
    Prepared(Prepared),
    /// The driver must unprepare it.
    Left,
}

#[derive(Debug, Default)]
struct Entry {
    stage: Stage,
    /// The devices that the driver was called for.
    devices: Vec<String>,
    /// The devices of each run that holds it.
    runs: BTreeMap<String, Vec<String>>,
    /// Other claims may have them too.
    shares: bool,
    is_busy: bool,
    failed: Option<Failed>,
}

#[derive(Debug)]
struct Failed {
    why: String,
    at: Instant,
    pause: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Ledger(BTreeMap<Key, Entry>);

impl Ledger {
    /// Decodes a stored ledger. No run holds a claim in it yet.
    pub(super) fn read(bytes: &[u8]) -> io::Result<Self> {
        let mut stored = IssuedClaims::decode(bytes)?;
        if stored
            .checksum
            .take()
            .is_some_and(|sum| sum != crc32c::crc32c(&stored.encode_to_vec()))
        {
            return Err(io::Error::other("checksum mismatch"));
        }
        Ok(Self::of(stored))
    }

    pub(super) fn has_claims_of(&self, driver: &str) -> bool {
        self.0.keys().any(|key| key.driver == driver)
    }

    fn of(stored: IssuedClaims) -> Self {
        let entries = stored.claims.into_iter().map(|claim| {
            let stage = match claim.reply.map(Prepared::decode) {
                _ if claim.left => Stage::Left,
                Some(Ok(prepared)) => Stage::Prepared(prepared),
                Some(Err(_)) | None => Stage::Issued,
            };
            let key = Key {
                driver: claim.driver,
                uid: claim.uid,
                namespace: claim.namespace,
                name: claim.name,
            };
            let entry = Entry {
                stage,
                devices: claim.devices,
                ..Entry::default()
            };
            (key, entry)
        });
        Self(entries.collect())
    }

    pub(super) fn to_wire(&self) -> IssuedClaims {
        let issued = self.0.iter().filter(|(_, it)| it.stage != Stage::New);
        let claims = issued.map(|(key, entry)| IssuedClaim {
            driver: key.driver.clone(),
            uid: key.uid.clone(),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            devices: entry.devices.clone(),
            reply: match &entry.stage {
                Stage::Prepared(prepared) => Some(prepared.encode_to_vec().into()),
                Stage::New | Stage::Issued | Stage::Left => None,
            },
            left: entry.stage == Stage::Left,
        });
        let mut all = IssuedClaims {
            claims: claims.collect(),
            checksum: None,
        };
        all.checksum = Some(crc32c::crc32c(&all.encode_to_vec()));
        all
    }

    pub(super) fn hold(&mut self, run: &str, claims: &[DriverClaim]) {
        for claim in claims {
            let entry = self.0.entry(Key::of(claim)).or_default();
            entry.runs.insert(run.to_owned(), claim.devices.clone());
            entry.shares = claim.shares;
        }
    }

    pub(super) fn hold_all(&mut self, run: &str) {
        for entry in self
            .0
            .values_mut()
            .filter(|it| matches!(it.stage, Stage::Prepared(_)))
        {
            entry.runs.insert(run.to_owned(), entry.devices.clone());
        }
    }

    pub(super) fn release(&mut self, run: &str) -> Vec<Key> {
        let all = self.0.iter_mut();
        let held = all.filter_map(|(key, entry)| entry.runs.remove(run).map(|_| key.clone()));
        let held = held.collect();
        self.sweep();
        held
    }

    /// Marks claims without a holder for unpreparing, or forgets them if the driver never saw them.
    pub(super) fn sweep(&mut self) {
        self.0.retain(|_, entry| match entry.stage {
            Stage::New => entry.is_busy || !entry.runs.is_empty(),
            Stage::Left => true,
            // A run that has the claim with other devices waits until it is unprepared.
            _ if entry.runs.values().any(|it| *it == entry.devices) => true,
            Stage::Issued | Stage::Prepared(_) => {
                (entry.stage, entry.failed) = (Stage::Left, None);
                true
            }
        });
    }

    /// Returns the calls that are due, and when the next one is. A claim stays busy until
    /// [`Ledger::tried`].
    pub(super) fn take_due(&mut self, now: Instant) -> (Vec<(Key, Call)>, Option<Instant>) {
        let (mut due, mut later) = (Vec::new(), Vec::new());
        for (key, entry) in self.0.iter_mut().filter(|(_, entry)| !entry.is_busy) {
            let call = match entry.stage {
                Stage::New | Stage::Issued => Call::Prepare,
                Stage::Left => Call::Unprepare,
                Stage::Prepared(_) => continue,
            };
            match entry.failed.as_ref().map(|it| it.at + it.pause) {
                Some(again) if now < again => later.push(again),
                Some(_) | None => {
                    entry.is_busy = true;
                    due.push((key.clone(), call));
                }
            }
        }
        (due, later.into_iter().min())
    }

    /// Marks a claim as sent to its driver, or returns `false` if no run wants it any more. The
    /// error names what must be unprepared first.
    pub(super) fn issue(&mut self, key: &Key) -> Result<bool, String> {
        let entry = self.0.get(key).filter(|entry| entry.stage != Stage::Left);
        let Some(own) = entry else { return Ok(false) };
        let Some(devices) = own
            .runs
            .values()
            .min_by_key(|it| **it != own.devices)
            .cloned()
        else {
            return Ok(false);
        };
        // A pod that was deleted by force has lost its claim while its containers still run.
        let conflicts = |it: &Entry| match it.stage {
            Stage::New => false,
            Stage::Issued | Stage::Prepared(_) => !own.shares && !it.shares,
            Stage::Left => true,
        };
        let all = self.0.iter();
        let others = all.filter(|(other, _)| other.driver == key.driver && *other != key);
        let mut count = 0;
        for (other, entry) in others.filter(|(_, it)| conflicts(it)) {
            count += usize::from(entry.stage == Stage::Left);
            if let Some(device) = entry.devices.iter().find(|it| devices.contains(it)) {
                let uid = &other.uid;
                return Err(format!(
                    "the driver has not unprepared {device} of the claim {uid} yet"
                ));
            }
            if count >= MAX_PENDING_UNPREPARES {
                return Err(format!(
                    "the driver has not unprepared {count} earlier claims yet"
                ));
            }
        }
        if let Some(entry) = self.0.get_mut(key) {
            (entry.stage, entry.devices) = (Stage::Issued, devices);
        }
        Ok(true)
    }

    pub(super) fn prepared(&mut self, key: &Key, prepared: Prepared) {
        if let Some(entry) = self.0.get_mut(key).filter(|it| it.stage == Stage::Issued) {
            entry.stage = Stage::Prepared(prepared);
        }
    }

    pub(super) fn unprepared(&mut self, key: &Key) {
        if let Some(entry) = self.0.get_mut(key) {
            entry.stage = Stage::New;
        }
        self.reset_backoff(&key.driver);
    }

    pub(super) fn tried(&mut self, key: &Key, fault: Option<String>, at: Instant) {
        if let Some(entry) = self.0.get_mut(key) {
            let last = entry.failed.as_ref().map_or(Duration::ZERO, |it| it.pause);
            let pause = last.saturating_mul(2).clamp(BACKOFF.0, BACKOFF.1);
            entry.failed = fault.map(|why| Failed { why, at, pause });
            entry.is_busy = false;
        }
        self.sweep();
    }

    pub(super) fn reset_backoff(&mut self, driver: &str) {
        let of_driver = self.0.iter_mut().filter(|(key, _)| key.driver == driver);
        for failed in of_driver.filter_map(|(_, entry)| entry.failed.as_mut()) {
            failed.pause = Duration::ZERO;
        }
    }

    pub(super) fn fault(&self, key: &Key) -> Option<&String> {
        Some(&self.0.get(key)?.failed.as_ref()?.why)
    }

    /// It is being unprepared, and that has not failed so far.
    pub(super) fn is_unpreparing(&self, key: &Key) -> bool {
        let entry = self.0.get(key);
        entry.is_some_and(|entry| entry.stage == Stage::Left && entry.failed.is_none())
    }

    /// Whether all of a run's claims are prepared, or why not; `None` while calls are in progress.
    pub(super) fn outcome(&self, run: &str) -> Option<Result<(), String>> {
        let mut outcome = Some(Ok(()));
        for (key, entry) in self.0.iter().filter(|(_, it)| it.runs.contains_key(run)) {
            match (&entry.stage, &entry.failed) {
                (Stage::Prepared(_), _) if entry.runs.get(run) != Some(&entry.devices) => {
                    return Some(Err(format!(
                        "{key}: an earlier pod holds the claim with different devices"
                    )));
                }
                (Stage::Prepared(_), _) if !entry.is_busy => {}
                (_, Some(failed)) => return Some(Err(format!("{key}: {}", failed.why))),
                (_, None) => outcome = None,
            }
        }
        outcome
    }

    /// The devices of a run, each with its driver.
    pub(super) fn devices(&self, run: &str) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().flat_map(move |(key, entry)| {
            let devices = entry.runs.get(run).into_iter().flatten();
            devices.map(move |device| (&key.driver, device))
        })
    }

    /// The CDI devices that a container gets from a claim.
    pub(super) fn cdi_names(
        &self,
        claim: &DriverClaim,
        container: &str,
    ) -> Result<Vec<String>, String> {
        let key = Key::of(claim);
        let mut names = BTreeSet::new();
        for used in claim.uses.iter().filter(|it| it.container == container) {
            let Some(Stage::Prepared(prepared)) = self.0.get(&key).map(|it| &it.stage) else {
                return Err(format!("{key}: the claim is not prepared"));
            };
            let devices = prepared.devices.iter();
            let devices = devices.filter(|device| is_for(device, &used.request));
            names.extend(devices.flat_map(|device| device.cdi_device_ids.clone()));
        }
        Ok(names.into_iter().collect())
    }
}

/// A request with alternatives may be named with the one that was chosen: `REQUEST/ALTERNATIVE`.
fn is_for(device: &Device, request: &str) -> bool {
    let names = &device.request_names;
    let is_it = |name: &String| name.split('/').next() == Some(request);
    request.is_empty() || names.is_empty() || names.iter().any(is_it)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(driver: &str, uid: &str, device: &str) -> DriverClaim {
        DriverClaim {
            driver: driver.to_owned(),
            uid: uid.to_owned(),
            devices: vec![device.to_owned()],
            ..DriverClaim::default()
        }
    }

    /// Makes the due calls, skipping any backoff, and returns those that reach a driver.
    fn run_due_calls(ledger: &mut Ledger) -> Vec<String> {
        let (now, mut calls) = (Instant::now(), Vec::new());
        for (key, call) in ledger.take_due(now + BACKOFF.1).0 {
            let reached = match call {
                _ if key.driver == "away" => Err("away".to_owned()),
                Call::Prepare => ledger.issue(&key),
                Call::Unprepare => Ok(true),
            };
            let mut fault = reached.clone().err();
            if reached == Ok(true) {
                calls.push(format!("{call:?} {} {}", key.driver, key.uid));
                match call {
                    Call::Prepare if key.driver == "broken" => fault = Some("no".to_owned()),
                    Call::Prepare => ledger.prepared(&key, Prepared::default()),
                    Call::Unprepare => ledger.unprepared(&key),
                }
            }
            ledger.tried(&key, fault, now);
        }
        calls
    }

    #[test]
    fn only_issued_claims_are_unprepared() {
        let mut ledger = Ledger::default();
        ledger.hold(
            "r",
            &["away", "broken", "good"].map(|it| claim(it, "c", "0")),
        );
        assert_eq!(
            run_due_calls(&mut ledger),
            ["Prepare broken c", "Prepare good c"]
        );
        assert!(matches!(ledger.outcome("r"), Some(Err(_))));
        ledger.release("r");
        assert_eq!(
            run_due_calls(&mut ledger),
            ["Unprepare broken c", "Unprepare good c"]
        );
        assert!(ledger.0.is_empty(), "{ledger:?}");
    }

    #[test]
    fn corruption_spares_live_runs() {
        let mut ledger = Ledger::default();
        ledger.hold("r", &[claim("d", "c", "0")]);
        run_due_calls(&mut ledger);
        let mut bytes = ledger.to_wire().encode_to_vec();
        let mut later = Ledger::read(&bytes).expect("whole");
        later.hold_all("r");
        later.sweep();
        assert_eq!(run_due_calls(&mut later), [""; 0]);
        later.release("r");
        assert_eq!(run_due_calls(&mut later), ["Unprepare d c"]);
        // The name of the driver.
        bytes[4] ^= 1;
        assert!(Ledger::read(&bytes).is_err());
    }

    #[test]
    fn restart_unprepares_only_unheld_claims() {
        let mut ledger = Ledger::default();
        let shared = [claim("d", "shared", "0")];
        ledger.hold("stays", &shared);
        ledger.hold("goes", &shared);
        ledger.hold("goes", &[claim("d", "own", "1")]);
        assert_eq!(
            run_due_calls(&mut ledger),
            ["Prepare d own", "Prepare d shared"]
        );
        let mut later = Ledger::of(ledger.to_wire());
        later.hold("stays", &shared);
        later.sweep();
        assert_eq!(later.outcome("stays"), Some(Ok(())));
        assert_eq!(run_due_calls(&mut later), ["Unprepare d own"]);
    }

    #[test]
    fn device_is_unprepared_before_reuse() {
        for next in ["another", "first"] {
            let mut ledger = Ledger::default();
            ledger.hold("r1", &[claim("d", "first", "0")]);
            run_due_calls(&mut ledger);
            ledger.release("r1");
            let mut ledger = Ledger::of(ledger.to_wire());
            ledger.hold("r2", &[claim("d", next, "0")]);
            assert_eq!(ledger.outcome("r2"), None);
            assert_eq!(run_due_calls(&mut ledger), ["Unprepare d first"]);
            assert_eq!(run_due_calls(&mut ledger), [format!("Prepare d {next}")]);
        }
    }

    #[test]
    fn reassigned_device_waits_unless_shared() {
        for (next, device) in [("another", "0"), ("first", "1")] {
            let mut ledger = Ledger::default();
            ledger.hold("r1", &[claim("d", "first", "0")]);
            run_due_calls(&mut ledger);
            ledger.hold("r2", &[claim("d", next, device)]);
            ledger.hold(
                "r3",
                &[DriverClaim {
                    shares: true,
                    ..claim("d", "watcher", "0")
                }],
            );
            assert_eq!(run_due_calls(&mut ledger), ["Prepare d watcher"]);
            assert!(matches!(ledger.outcome("r2"), Some(Err(_))));
            ledger.release("r1");
            assert_eq!(run_due_calls(&mut ledger), ["Unprepare d first"]);
            assert_eq!(run_due_calls(&mut ledger), [format!("Prepare d {next}")]);
            assert_eq!(ledger.outcome("r2"), Some(Ok(())));
        }
    }

    #[test]
    fn unprepare_follows_pending_prepare() {
        let (mut ledger, claims) = (Ledger::default(), [claim("d", "c", "0")]);
        ledger.hold("r", &claims);
        let (key, _) = ledger.take_due(Instant::now()).0.remove(0);
        assert_eq!(ledger.issue(&key), Ok(true));
        ledger.release("r");
        assert!(run_due_calls(&mut ledger).is_empty(), "one call at a time");
        ledger.prepared(&key, Prepared::default());
        ledger.tried(&key, None, Instant::now());
        assert_eq!(run_due_calls(&mut ledger), ["Unprepare d c"]);
    }
}
