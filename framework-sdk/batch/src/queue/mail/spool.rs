//! The mail that waits for the site's program.
//!
//! Each mail has a record `mail/NUMBER` in the store until the program has ended. So a restart loses
//! none, and repeats at most those that were being sent.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use mete_proto::batch::v1::MailRecord;
use prost::Message as _;

use crate::records::Writes;

pub(crate) const PREFIX: &str = "mail/";

/// Mail beyond these numbers is dropped.
const MAX_WAITING: usize = 10_000;
const MAX_WAITING_PER_USER: usize = 1_000;
/// A mail counts once more for each multiple of this size, which bounds its share of the store.
const COUNTED_BYTES: usize = 2 << 10;

#[derive(Debug, Default)]
pub(crate) struct Spool {
    /// By the jobs' users, who take turns.
    waiting: BTreeMap<String, UserMail>,
    count: usize,
    last_user: String,
    last_number: u64,
    /// Since the last report.
    dropped: u64,
    pub(in crate::queue) writes: Writes,
}

#[derive(Debug, Default)]
struct UserMail {
    mails: VecDeque<(u64, MailRecord)>,
    count: usize,
}

fn count_of(mail: &MailRecord) -> usize {
    1 + mail.encoded_len() / COUNTED_BYTES
}

fn key(number: u64) -> Vec<u8> {
    format!("{PREFIX}{number:016x}").into_bytes()
}

impl Spool {
    /// Takes the records under [`PREFIX`], in key order.
    pub(crate) fn load(&mut self, records: Vec<(Vec<u8>, Vec<u8>)>) {
        for (key, value) in records {
            let digits = key
                .get(PREFIX.len()..)
                .and_then(|it| str::from_utf8(it).ok());
            let number = digits.and_then(|it| u64::from_str_radix(it, 16).ok());
            match number.zip(MailRecord::decode(value.as_slice()).ok()) {
                Some((number, mail)) => self.push(number, mail),
                None => self.writes.deletes.push(key),
            }
        }
    }

    /// Composes and adds a user's mail, unless too much waits.
    pub(super) fn add(&mut self, user: &str, compose: impl FnOnce() -> Option<MailRecord>) {
        let own = self.waiting.get(user).map_or(0, |it| it.count);
        if self.count >= MAX_WAITING || own >= MAX_WAITING_PER_USER {
            self.dropped += 1;
        } else if let Some(mail) = compose() {
            let number = self.last_number.saturating_add(1);
            self.writes.puts.push((key(number), mail.encode_to_vec()));
            self.push(number, mail);
        }
    }

    fn push(&mut self, number: u64, mail: MailRecord) {
        let (count, own) = (
            count_of(&mail),
            self.waiting.entry(mail.user.clone()).or_default(),
        );
        (own.count, self.count) = (own.count + count, self.count + count);
        own.mails.push_back((number, mail));
        self.last_number = number;
    }

    /// The oldest mail of the next user in turn, with its number.
    pub(crate) fn take_next(&mut self) -> Option<(u64, MailRecord)> {
        let later = (Bound::Excluded(self.last_user.as_str()), Bound::Unbounded);
        let mut users = self.waiting.range::<str, _>(later).chain(&self.waiting);
        self.last_user = users.next()?.0.clone();
        let own = self.waiting.get_mut(&self.last_user)?;
        let (number, mail) = own.mails.pop_front()?;
        let count = count_of(&mail);
        (own.count, self.count) = (own.count - count, self.count - count);
        if own.mails.is_empty() {
            self.waiting.remove(&self.last_user);
        }
        Some((number, mail))
    }

    /// Deletes the record of a mail that the program has dealt with.
    pub(crate) fn remove(&mut self, number: u64) {
        self.writes.deletes.push(key(number));
    }

    /// How much mail was dropped since the last call.
    pub(crate) fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }
}
