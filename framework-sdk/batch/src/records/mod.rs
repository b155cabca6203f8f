//! Encodes jobs as records in the broker's framework store, and decodes them.
//!
//! `job/NUMBER` holds the spec and times. `job/NUMBER/PIECE` holds the states of 4,096 elements,
//! and `ended/NUMBER/KIND/PAGE` a page of details. Numbers are hexadecimal.

pub(crate) mod dirty;
pub(crate) mod task_records;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_proto::batch::v1 as wire;
use mete_proto::convert::{migrate, write_status_details};
use mete_sdk::model::{Bytes, Timestamp, Usage};
use mete_sdk::store::Write;
use prost::Message;

use crate::job::Admitted;
use crate::job::attempts::{self, Attempts};
use crate::job::details::{self, Kind, PageId};
use crate::job::element::{Attempt, Element, STORED_BYTES, State};
use crate::job::holds::Holds;
use crate::job::payload::{self, Payload};
use crate::job::{Job, Ownership, wire_usage};

/// Jobs by ascending number. They are large, and keep their boxes in the queue.
pub(crate) type Jobs = Vec<Box<Job>>;

/// Elements in one record.
const PIECE: usize = 4096;

/// Pending requeues in a job's record. After a restart, further ones depend on their kill arriving
/// before the attempt ends.
const MAX_REQUEUED: usize = 256;

/// The node lists in one page of details. Further nodes are not stored.
const MAX_NODE_BYTES: usize = 100 << 10;

/// The largest job record; the store takes 256 KiB.
pub(crate) const MAX_JOB_BYTES: usize = 240 << 10;

/// In a record above [`MAX_JOB_BYTES`], earlier attempts' messages are cut to this many bytes to fit
/// the store.
const SHORT_PAST_MESSAGE: usize = 100;

/// How many leading deletes and puts one write contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Part {
    deletes: usize,
    puts: usize,
}

/// Pending changes to the store. They may be split across writes, since each record stands alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Writes {
    /// Key and value.
    pub puts: Vec<(Vec<u8>, Vec<u8>)>,
    pub deletes: Vec<Vec<u8>>,
}

impl Writes {
    /// Merges in newer changes, and sorts them so that the store can be loaded after any write: a
    /// job's record comes after what it needs, and goes before that. The last change to a key wins.
    pub(crate) fn merge(&mut self, newer: Self) {
        let mut puts: BTreeMap<Vec<u8>, Vec<u8>> =
            std::mem::take(&mut self.puts).into_iter().collect();
        let mut deletes: BTreeSet<Vec<u8>> =
            std::mem::take(&mut self.deletes).into_iter().collect();
        for (key, value) in newer.puts {
            deletes.remove(&key);
            puts.insert(key, value);
        }
        for key in newer.deletes {
            puts.remove(&key);
            deletes.insert(key);
        }
        self.puts = puts.into_iter().collect();
        self.deletes = deletes.into_iter().collect();
        self.deletes.sort_by_key(|key| !is_job_key(key));
    }

    /// Drops the pending puts of a job that was never stored.
    pub(crate) fn withdraw(&mut self, number: u64) {
        let [input, answers] = task_records::prefixes(number);
        let all = [job_key(number), ended_prefix(number), input, answers];
        let belongs_to_job = |key: &[u8]| all.iter().any(|prefix| key.starts_with(prefix));
        self.puts.retain(|(key, _)| !belongs_to_job(key));
    }

    /// Whether this job's record is still unwritten.
    pub(crate) fn has_job(&self, number: u64) -> bool {
        let wanted = job_key(number);
        self.puts.iter().any(|(key, _)| *key == wanted)
    }

    /// The next write: as many changes as fit in `max_bytes` bytes, but at least one.
    pub(crate) fn part(&self, max_bytes: usize) -> (Part, Write) {
        let mut part = Part::default();
        let (mut write, mut bytes) = (Write::new(), 0);
        for key in &self.deletes {
            // A job's pieces go with its record.
            let is_piece = is_job_key(key) && key.len() > JOB_KEY_BYTES;
            if !write.is_empty() && !is_piece && bytes + key.len() > max_bytes {
                return (part, write);
            }
            bytes += key.len();
            part.deletes = part.deletes.saturating_add(1);
            write = write.delete(key.clone());
        }
        for (key, value) in &self.puts {
            let more = key.len().saturating_add(value.len());
            if !write.is_empty() && bytes + more > max_bytes {
                return (part, write);
            }
            bytes += more;
            part.puts = part.puts.saturating_add(1);
            write = write.put(key.clone(), value.clone());
        }
        (part, write)
    }

    /// Removes the changes that were written.
    pub(crate) fn written(&mut self, part: Part) {
        self.deletes.drain(..part.deletes.min(self.deletes.len()));
        self.puts.drain(..part.puts.min(self.puts.len()));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.deletes.is_empty()
    }
}

/// How many records the elements of a job take.
pub(crate) fn pieces(elements: usize) -> usize {
    elements.div_ceil(PIECE)
}

/// The record that an element is in.
pub(crate) fn piece_of(at: usize) -> usize {
    at / PIECE
}

const JOB_KEY_BYTES: usize = "job/".len() + 16;

/// Whether a key is that of a job's record or of one of its pieces.
fn is_job_key(key: &[u8]) -> bool {
    key.starts_with(b"job/") && !key.starts_with(payload::PREFIX.as_bytes())
}

/// The key of a job's record, and the prefix of its pieces.
pub(crate) fn job_key(number: u64) -> Vec<u8> {
    format!("job/{number:016x}").into_bytes()
}

fn piece_key(number: u64, piece: usize) -> Vec<u8> {
    format!("job/{number:016x}/{piece:04x}").into_bytes()
}

/// The key prefix of a job's detail pages.
pub(crate) fn ended_prefix(number: u64) -> Vec<u8> {
    format!("ended/{number:016x}/").into_bytes()
}

/// The key of a detail page. It sorts before all job keys: pending writes go out in key order, and
/// details must not be stored after the states that they describe.
pub(crate) fn ended_key(number: u64, page: PageId) -> Vec<u8> {
    let kind = match page.kind {
        Kind::Failed => 'f',
        Kind::Other => 'o',
    };
    let mut key = ended_prefix(number);
    key.extend(format!("{kind}/{:08x}", page.number).into_bytes());
    key
}

/// All keys of a job, except those of its details.
pub(crate) fn keys(number: u64, pieces: usize) -> Vec<Vec<u8>> {
    let pieces = (0..pieces).map(|piece| piece_key(number, piece));
    std::iter::once(job_key(number)).chain(pieces).collect()
}

pub(crate) fn record(job: &Job) -> wire::JobRecord {
    let mut spec = job.spec.clone();
    if !job.holds.is_empty() || ended_rest(job).is_some() {
        spec.conditions.get_or_insert_default().held = true;
    }
    let is_new_kind = job.is_heterogeneous() || job.shared.has_split_script;
    wire::JobRecord {
        resources: is_new_kind.then(|| wire::JobSpec {
            shape: spec.shape.take(),
            slurm: spec.slurm.take(),
            ..wire::JobSpec::default()
        }),
        slurm_shape: spec.shape.take_if(|_| job.spec.slurm.is_some()),
        spec: Some(spec),
        ..record_without_spec(job)
    }
}

fn ended_rest(job: &Job) -> Option<wire::EndedRest> {
    let (state, _) = job.elements.rest();
    state.is_final().then(|| wire::EndedRest {
        state: state.to_byte().into(),
        held: job.spec.conditions.as_ref().is_some_and(|it| it.held),
    })
}

fn record_without_spec(job: &Job) -> wire::JobRecord {
    wire::JobRecord {
        number: job.number,
        slurm_shape: None,
        spec: None,
        submitted_ms: job.submitted.0,
        key: job.key.clone(),
        started_ms: job.started.map_or(0, |at| at.0),
        ended_ms: job.ended.map_or(0, |at| at.0),
        verified: job.ownership == Ownership::Verified,
        under_policy: job.admitted.policy,
        has_partitions: job.admitted.partitions,
        has_qos: job.admitted.qos,
        shared: job
            .shared
            .payloads
            .iter()
            .map(|it| it.hash.to_vec().into())
            .collect(),
        unset_variables: job.shared.unset.clone(),
        recalled: job.is_recalled,
        past: job.attempts.past.clone(),
        warned: job.attempts.warned.clone(),
        requeued: (job.attempts.requeued.iter().take(MAX_REQUEUED))
            .filter_map(|at| u32::try_from(*at).ok())
            .collect(),
        resources: None,
        held_elements: job.holds.to_string(),
        suspensions: job.attempts.suspensions.clone(),
        saved_at_ms: job.attempts.saved_at_ms.clone(),
        losses: job.attempts.losses,
        lost_ms: job.attempts.lost_ms,
        prices: job.prices.clone(),
        mailed: job.mailed.clone(),
        rest: ended_rest(job),
    }
}

/// The size of a job's record, without copying its environment.
pub(crate) fn job_bytes(job: &Job) -> usize {
    let spec = job.spec.encoded_len();
    record_without_spec(job).encoded_len() + 1 + prost::length_delimiter_len(spec) + spec
}

/// What a new job takes in the store, without its payloads.
pub(crate) fn stored_bytes(job: &Job) -> u64 {
    let input = (0..job.input.pieces()).map(|it| job.input.piece(it).len());
    (JOB_KEY_BYTES + job_bytes(job) + input.sum::<usize>()) as u64
}

pub(crate) fn job(job: &Job) -> (Vec<u8>, Vec<u8>) {
    let mut record = record(job);
    if record.encoded_len() > MAX_JOB_BYTES {
        for past in &mut record.past {
            let end = past.message.floor_char_boundary(SHORT_PAST_MESSAGE);
            past.message.truncate(end);
        }
    }
    (job_key(job.number), record.encode_to_vec())
}

/// A record of a job's elements.
pub(crate) fn piece(job: &Job, piece: usize) -> (Vec<u8>, Vec<u8>) {
    let record = piece_record(job, piece);
    (piece_key(job.number, piece), record.encode_to_vec())
}

pub(crate) fn piece_record(job: &Job, piece: usize) -> wire::PieceRecord {
    let from = piece.saturating_mul(PIECE);
    let elements: Vec<u8> = job
        .elements
        .touched()
        .iter()
        .skip(from)
        .take(PIECE)
        .flat_map(Element::to_bytes)
        .collect();
    wire::PieceRecord {
        elements: elements.into(),
    }
}

/// Rebuilds the jobs from all records under `job/`, in key order.
///
/// # Errors
/// A record is corrupt. The framework must not start with an incomplete queue, because it could run
/// elements twice.
pub(crate) fn read(records: &[(Vec<u8>, Vec<u8>)]) -> Result<Jobs, String> {
    let (mut jobs, mut payloads) = (Jobs::new(), BTreeMap::new());
    for (key, value) in records {
        let name = String::from_utf8_lossy(key);
        let bad = |why: &str| format!("cannot read the stored record '{name}': {why}");
        match name.split('/').collect::<Vec<_>>().as_slice() {
            ["job", "-", "shared", _] => {
                let payload = Payload::new(value);
                if payload.key() != *key {
                    return Err(bad("its hash is wrong"));
                }
                payloads.insert(payload.hash.to_vec(), Arc::new(payload));
            }
            ["job", _] => {
                let mut record = wire::JobRecord::decode(value.as_slice())
                    .map_err(|error| bad(&error.to_string()))?;
                let hashes = std::mem::take(&mut record.shared);
                let shared = hashes.iter().map(|it| payloads.get(&**it).cloned());
                let mut job = read_job(record).map_err(|why| bad(&why))?;
                job.shared.payloads = (shared.collect::<Option<_>>())
                    .ok_or_else(|| bad("its environment or script is missing"))?;
                job.stored_bytes = (key.len() + value.len()) as u64;
                jobs.push(job);
            }
            ["job", number, piece] => {
                let numbers = (
                    u64::from_str_radix(number, 16),
                    usize::from_str_radix(piece, 16),
                );
                let (Ok(number), Ok(piece)) = numbers else {
                    return Err(bad("its key is malformed"));
                };
                let record = wire::PieceRecord::decode(value.as_slice())
                    .map_err(|error| bad(&error.to_string()))?;
                let job = jobs.last_mut().filter(|job| job.number == number);
                let job = job.ok_or_else(|| bad("its job record is missing"))?;
                read_piece(job, piece, &record.elements).map_err(bad)?;
            }
            _ => return Err(bad("its key is unknown")),
        }
    }
    for job in &mut jobs {
        job.recount();
    }
    Ok(jobs)
}

/// The keys of the payloads that a job's record needs.
pub(crate) fn payload_keys(record: &[u8]) -> Option<Vec<Vec<u8>>> {
    let hashes = wire::JobRecord::decode(record).ok()?.shared;
    Some(hashes.iter().map(|it| payload::key(it)).collect())
}

/// The keys of the payloads among `records` that no job has.
pub(crate) fn unused_payloads(jobs: &[Box<Job>], records: &[(Vec<u8>, Vec<u8>)]) -> Vec<Vec<u8>> {
    let used = jobs.iter().flat_map(|it| &it.shared.payloads);
    let used: BTreeMap<_, _> = used.map(|it| (&it.hash, it)).collect();
    let used: BTreeSet<Vec<u8>> = used.values().map(|it| it.key()).collect();
    let keys = records.iter().map(|it| &it.0);
    let unused = keys.filter(|key| !is_job_key(key) && !used.contains(*key));
    unused.cloned().collect()
}

pub(crate) fn read_job(record: wire::JobRecord) -> Result<Box<Job>, String> {
    let mut spec = record.spec.ok_or("it has no spec")?;
    spec.shape = spec.shape.or(record.slurm_shape);
    let has_split_script = record.resources.is_some();
    if let Some(resources) = record.resources {
        (spec.shape, spec.slurm) = (resources.shape, resources.slurm);
    }
    let holds = Holds::read(&record.held_elements).ok_or("its held elements are malformed")?;
    if let Some(conditions) = spec.conditions.as_mut().filter(|_| !holds.is_empty()) {
        conditions.held = false;
    }
    if let Some((conditions, rest)) = spec.conditions.as_mut().zip(record.rest) {
        conditions.held = rest.held;
    }
    let submitted = Timestamp(record.submitted_ms);
    let mut job =
        Job::new(record.number, spec, record.key, submitted).map_err(|error| error.fault)?;
    if let Some(rest) = record.rest {
        let state = u8::try_from(rest.state).ok().and_then(State::from_byte);
        job.elements
            .set_rest(state.ok_or("its elements have an unknown state")?);
    }
    let time = |ms: u64| (ms > 0).then_some(Timestamp(ms));
    job.started = time(record.started_ms);
    job.ended = time(record.ended_ms);
    if record.verified {
        job.ownership = Ownership::Verified;
    }
    job.admitted = Admitted {
        policy: record.under_policy,
        partitions: record.has_partitions,
        qos: record.has_qos,
    };
    job.shared.unset = record.unset_variables;
    job.shared.has_split_script = has_split_script;
    (job.holds, job.mailed, job.prices) = (holds, record.mailed, record.prices);
    job.is_recalled = record.recalled;
    let requeued = record.requeued.into_iter();
    job.attempts = Attempts::from(attempts::Records {
        past: record.past,
        warned: record.warned,
        requeued: requeued.filter_map(|at| at.try_into().ok()).collect(),
        suspensions: record.suspensions,
        saved_at_ms: record.saved_at_ms,
        losses: record.losses,
        lost_ms: record.lost_ms,
        ..attempts::Records::default()
    });
    Ok(Box::new(job))
}

pub(crate) fn read_piece(job: &mut Job, piece: usize, bytes: &[u8]) -> Result<(), &'static str> {
    let from = piece.saturating_mul(PIECE);
    for (offset, bytes) in bytes.chunks(STORED_BYTES).enumerate() {
        let bytes: [u8; STORED_BYTES] = bytes.try_into().map_err(|_| "its length is invalid")?;
        let slot = job
            .elements
            .get_mut(from.saturating_add(offset))
            .ok_or("it is too long")?;
        *slot = Element::from_bytes(bytes).ok_or("an element has an unknown state")?;
    }
    Ok(())
}

/// Encodes a page of details; `None` if the page has been evicted.
pub(crate) fn ended(job: &Job, page: PageId) -> Option<(Vec<u8>, Vec<u8>)> {
    let record = ended_record(job, job.details.positions(page)?);
    Some((ended_key(job.number, page), record.encode_to_vec()))
}

/// The details of the elements at these positions.
pub(crate) fn ended_record(job: &Job, positions: &[u32]) -> wire::EndedRecord {
    let mut record = wire::EndedRecord::default();
    let mut node_bytes = 0;
    for position in positions {
        let at = usize::try_from(*position).unwrap_or(usize::MAX);
        let element = job.elements.get(at).filter(|it| it.state.is_final());
        let current = element.and_then(|it| it.current.as_deref());
        let Some(current) = current else { continue };
        let location = wire::EndedPlace {
            node: current.node.clone(),
            agent_id: current.agent.clone(),
            node_address: current.node_address.clone(),
        };
        let known = record.places.iter().position(|known| *known == location);
        let location = known.unwrap_or_else(|| {
            record.places.push(location);
            record.places.len().saturating_sub(1)
        });
        let nodes = current.nodes.iter().map(|node| wire::AllocatedNode {
            agent_id: String::new(),
            node_address: String::new(),
            ..node.clone()
        });
        let nodes = nodes.take_while(|node| {
            node_bytes += node.encoded_len();
            node_bytes <= MAX_NODE_BYTES
        });
        record.elements.push(wire::EndedElement {
            partition: current.partition.clone(),
            position: *position,
            attempt: current.attempt,
            place: u32::try_from(location).unwrap_or(u32::MAX),
            started_ms: current.started.0,
            ended_ms: current.ended.0,
            reason: current.reason.clone(),
            message: current.message.clone(),
            details: write_status_details(&current.details),
            usage: current.usage.map(wire_usage),
            nodes: nodes.collect(),
        });
    }
    record
}

/// Restores details from the records under `ended/`, in any order. Returns the keys of unusable
/// records with a reason, for the caller to delete. They are not fatal, because details affect no
/// scheduling decision.
pub(crate) fn read_ended(
    jobs: &mut [Box<Job>],
    records: &[(Vec<u8>, Vec<u8>)],
) -> Vec<(Vec<u8>, &'static str)> {
    let mut unusable = Vec::new();
    let mut pages = Vec::new();
    for (key, value) in records {
        match (
            read_ended_key(key),
            wire::EndedRecord::decode(value.as_slice()),
        ) {
            (Some((number, page)), Ok(record)) => pages.push((number, page, record, key)),
            (None, _) => unusable.push((key.clone(), "its key is unknown")),
            (Some(_), Err(_)) => unusable.push((key.clone(), "it cannot be decoded")),
        }
    }
    // Newest page first, because it has the latest details of an element.
    pages.sort_unstable_by_key(|(number, page, _, _)| std::cmp::Reverse((*number, *page)));
    for (number, page, record, key) in pages {
        let at = jobs.binary_search_by_key(&number, |job| job.number);
        let Some(job) = at.ok().and_then(|at| jobs.get_mut(at)) else {
            unusable.push((key.clone(), "its job does not exist"));
            continue;
        };
        if !restore(job, page, &record) {
            unusable.push((
                key.clone(),
                "it does not match any ended element of its job",
            ));
        }
    }
    unusable
}

fn read_ended_key(key: &[u8]) -> Option<(u64, PageId)> {
    let text = std::str::from_utf8(key).ok()?;
    let mut words = text.split('/');
    let ("ended", number) = (words.next()?, words.next()?) else {
        return None;
    };
    let kind = match words.next()? {
        "f" => Kind::Failed,
        "o" => Kind::Other,
        _ => return None,
    };
    let page = PageId {
        kind,
        number: u32::from_str_radix(words.next()?, 16).ok()?,
    };
    let number = u64::from_str_radix(number, 16).ok()?;
    // Accept only the canonical spelling, or a later delete would use a different key.
    (ended_key(number, page) == key).then_some((number, page))
}

/// Restores the details that match their elements' states. Returns whether any did.
pub(crate) fn restore(job: &mut Job, page: PageId, record: &wire::EndedRecord) -> bool {
    let mut positions = Vec::new();
    let mut bytes: usize = 0;
    for ended in record.elements.iter().rev() {
        let at = usize::try_from(ended.position).unwrap_or(usize::MAX);
        let Some(element) = job.elements.get_mut(at) else {
            continue;
        };
        let fits = element.state.is_final() && Kind::of(element.state) == page.kind;
        if !fits || u32::from(element.attempts) != ended.attempt || element.current.is_some() {
            continue;
        }
        let location = usize::try_from(ended.place).ok();
        let location = location.and_then(|location| record.places.get(location).cloned());
        let location = location.unwrap_or_default();
        let current = Attempt {
            ownership: None,
            unreachable_ranks: BTreeSet::new(),
            limit_ms: 0,
            partition: ended.partition.clone(),
            nodes: ended.nodes.clone(),
            attempt: ended.attempt,
            node: location.node,
            agent: location.agent_id,
            node_address: location.node_address,
            started: Timestamp(ended.started_ms),
            ended: Timestamp(ended.ended_ms),
            reason: ended.reason.clone(),
            message: ended.message.clone(),
            details: migrate::status_details(
                ended.details.as_deref(),
                &ended.reason,
                &ended.message,
            ),
            usage: ended.usage.map(|usage| Usage {
                cpu_ms: usage.cpu_ms,
                memory_peak: Bytes(usage.memory_peak_bytes),
                wall_ms: usage.wall_ms,
            }),
            running: ended.started_ms > 0,
        };
        bytes = bytes.saturating_add(details::cost(&current));
        element.current = Some(Box::new(current));
        positions.push(ended.position);
    }
    if positions.is_empty() {
        return false;
    }
    positions.reverse();
    job.details.restore(page, positions, bytes);
    true
}
