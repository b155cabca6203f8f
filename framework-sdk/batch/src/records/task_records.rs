//! Store records for the input and the answers of a session's tasks.
//!
//! Both kinds of key sort before job keys, and pending writes go out in key order. A job is
//! therefore never stored without its input, nor a task as completed without its answer.

use std::collections::BTreeMap;

use mete_proto::batch::v1 as wire;
use prost::Message;

use crate::job::Job;
use crate::job::input::Input;

/// A record of answers is closed once it reaches this size.
const PIECE: usize = 100 << 10;

/// Key prefix of input records.
pub(crate) const INPUT: &str = "input/";

/// Key prefix of answer records.
pub(crate) const ANSWERS: &str = "answer/";

/// A key and its value.
pub(crate) type Record = (Vec<u8>, Vec<u8>);

/// The key prefixes of one job's input and answers.
pub(crate) fn prefixes(number: u64) -> [Vec<u8>; 2] {
    [INPUT, ANSWERS].map(|all| format!("{all}{number:016x}/").into_bytes())
}

fn input_key(number: u64, piece: usize) -> Vec<u8> {
    format!("{INPUT}{number:016x}/{piece:04x}").into_bytes()
}

/// The key includes the record's size, so that recovery need not read the value.
fn answers_key(number: u64, count: usize, bytes: u32) -> Vec<u8> {
    format!("{ANSWERS}{number:016x}/{count:08x}-{bytes:06x}").into_bytes()
}

/// Splits a key into the job number and the rest.
fn split_key<'a>(key: &'a [u8], prefix: &str) -> Option<(u64, &'a str)> {
    let text = std::str::from_utf8(key).ok()?.strip_prefix(prefix)?;
    let (number, rest) = text.split_once('/')?;
    Some((u64::from_str_radix(number, 16).ok()?, rest))
}

pub(crate) fn input(job: &Job) -> impl Iterator<Item = Record> {
    let pieces = 0..job.input.pieces();
    pieces.map(|piece| {
        let text = job.input.piece(piece).to_vec();
        (input_key(job.number, piece), text)
    })
}

/// Packs new answers into records and appends their sizes to the job.
pub(crate) fn answers(job: &mut Job, new: Vec<wire::Answer>) -> Vec<Record> {
    let mut records = Vec::new();
    let mut record = wire::AnswersRecord::default();
    let mut new = new.into_iter().peekable();
    while let Some(answer) = new.next() {
        record.answers.push(answer);
        let bytes = record.encoded_len();
        if new.peek().is_some() && bytes < PIECE {
            continue;
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let key = answers_key(job.number, job.answers.len(), bytes);
        records.push((key, std::mem::take(&mut record).encode_to_vec()));
        job.answers.push(bytes);
    }
    records
}

/// The keys of a job's answer records from `from` on, up to `max_bytes` bytes but at least one.
pub(crate) fn answers_from(job: &Job, from: usize, max_bytes: u32) -> Vec<Vec<u8>> {
    let mut bytes: u32 = 0;
    let sizes = job.answers.iter().enumerate().skip(from);
    let fitting = sizes.take_while(|(_, size)| {
        let is_first = bytes == 0;
        bytes = bytes.saturating_add(**size);
        is_first || bytes <= max_bytes
    });
    fitting
        .map(|(count, size)| answers_key(job.number, count, *size))
        .collect()
}

/// Every key of a job's input and answers.
pub(crate) fn keys(job: &Job) -> Vec<Vec<u8>> {
    let input = (0..job.input.pieces()).map(|piece| input_key(job.number, piece));
    input.chain(answers_from(job, 0, u32::MAX)).collect()
}

/// Restores the jobs' input and answer sizes. Returns orphaned keys, which the caller deletes.
///
/// # Errors
/// A job's input is incomplete.
pub(crate) fn read(
    jobs: &mut [Box<Job>],
    input: Vec<Record>,
    answers: Vec<Vec<u8>>,
) -> Result<Vec<Vec<u8>>, String> {
    let mut unusable = Vec::new();
    let mut texts: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    let at_of = |jobs: &[Box<Job>], number: u64| {
        let at = jobs.binary_search_by_key(&number, |job| job.number);
        at.ok().filter(|at| jobs.get(*at).is_some())
    };
    for (key, value) in input {
        let number = split_key(&key, INPUT).map(|(number, _)| number);
        match number.filter(|number| at_of(jobs, *number).is_some()) {
            Some(number) => texts.entry(number).or_default().extend(value),
            None => unusable.push(key),
        }
    }
    for job in jobs
        .iter_mut()
        .filter(|job| job.is_in_session() && job.spec.reuse == 0 && !job.is_recalled)
    {
        let text = texts.remove(&job.number).unwrap_or_default();
        let whole = Input::read(&text).ok();
        let whole = whole.filter(|input| input.len() == job.elements.len());
        let missing = || format!("the stored input of job '{}' is incomplete", job.name);
        job.input = whole.ok_or_else(missing)?;
        job.stored_bytes += text.len() as u64;
    }
    for key in answers {
        let size = split_key(&key, ANSWERS).and_then(|(number, rest)| {
            let (_, size) = rest.split_once('-')?;
            let at = at_of(jobs, number)?;
            Some((at, u32::from_str_radix(size, 16).ok()?))
        });
        match size.and_then(|(at, size)| Some((jobs.get_mut(at)?, size))) {
            Some((job, size)) => {
                job.answers.push(size);
                let size = usize::try_from(size).unwrap_or(usize::MAX);
                job.answered = job.answered.saturating_add(size);
            }
            None => unusable.push(key),
        }
    }
    Ok(unusable)
}
