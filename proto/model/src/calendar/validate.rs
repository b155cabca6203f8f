//! The checks of a calendar entry that need no cluster.

use super::{Entry, NEVER, Running, Schedule};
use crate::text::{check_node_name, is_word};
use crate::time::Span;

const MAX_NAMES: usize = 10_000;
const MAX_GROUPS: usize = 100;
const MAX_TEXT_BYTES: usize = 256;
const MAX_OFFSETS: usize = 512;
/// The start of the year 2100.
const MAX_TIME_MS: u64 = 4_102_444_800_000;

fn first_fault(checks: &[(bool, &str)]) -> Result<(), String> {
    checks
        .iter()
        .find(|it| it.0)
        .map_or(Ok(()), |it| Err(it.1.to_owned()))
}

impl Schedule {
    fn validate(&self) -> Result<(), String> {
        let (period, offsets) = (&self.period, &self.zone.offsets);
        let is_late =
            period.start.0 > MAX_TIME_MS || (MAX_TIME_MS..NEVER.0).contains(&period.end.0);
        first_fault(&[
            (period.is_empty(), "its end must be after its start"),
            (is_late, "its times must be before the year 2100"),
            (
                offsets.len() > MAX_OFFSETS || !offsets.is_sorted(),
                "its time zone is invalid",
            ),
        ])?;
        let Some(repeat) = self.repeat else {
            return Ok(());
        };
        let fortnight = u16::from(repeat.days) << 7 | u16::from(repeat.days);
        let gap = (1..7)
            .find(|it| fortnight >> it & u16::from(repeat.days) != 0)
            .unwrap_or(7);
        first_fault(&[
            (
                !(1..=0x7f).contains(&repeat.days),
                "it must repeat on some days of the week",
            ),
            (
                repeat.time >= Span::days(1),
                "its time of day must be before 24:00",
            ),
            (
                repeat.length == Span::ZERO,
                "its end must be after its start",
            ),
            (
                repeat.length > Span::days(gap),
                "each window must end before the next one begins",
            ),
        ])
    }
}

impl Entry {
    /// Checks it on its own.
    ///
    /// # Errors
    /// The first fault.
    pub fn validate(&self) -> Result<(), String> {
        let is_restricted = self.by_name || self.names_people();
        let mut texts = self.users.iter().chain(&self.groups).chain([&self.comment]);
        first_fault(&[
            (
                !is_word(&self.name, 63),
                "a name has 1 to 63 letters, digits, '-', '_' or '.'",
            ),
            (
                self.nodes.len().max(self.users.len()) > MAX_NAMES,
                "it may name at most 10000 nodes or users",
            ),
            (
                texts.any(|it| it.len() > MAX_TEXT_BYTES || it.contains(char::is_control)),
                "a comment, user or group is one line of at most 256 bytes",
            ),
            (
                self.groups.len().max(self.roles.len()) > MAX_GROUPS,
                "it may name at most 100 groups or roles",
            ),
            // A job without a group or a user has an empty one.
            (
                self.groups.contains("") || self.has_guests() && self.users.contains(""),
                "a user or group must not be empty",
            ),
        ])?;
        self.schedule.validate()?;
        self.nodes
            .iter()
            .try_for_each(|it| check_node_name(it).map_err(|bad| bad.to_string()))?;
        if self.is_maintenance() {
            let books =
                !self.guarantee.is_empty() || self.from.is_some() || self.exclusive || self.by_name;
            return first_fault(&[(
                books,
                "guarantee, from, exclusive and by_name are only for bookings",
            )]);
        }
        first_fault(&[
            (
                self.is_shared && !self.has_guests(),
                "a booking needs a role, or else users, groups or roles",
            ),
            (
                self.is_shared && !self.guarantee.is_empty(),
                "a guarantee needs one role that holds it; users, groups and roles share nodes",
            ),
            (
                self.role.is_some() && !self.roles.is_empty(),
                "give either one role that holds the booking, or the roles that share it",
            ),
            (
                self.guarantee.is_empty() && self.nodes.is_empty(),
                "a booking needs a guarantee or nodes",
            ),
            (
                self.guarantee.values().any(|it| *it == 0),
                "a booked amount must be above 0",
            ),
            (
                self.from.is_some() && self.from == self.role,
                "a role cannot give capacity to itself",
            ),
            (
                is_restricted && self.nodes.is_empty(),
                "by_name, users and groups need nodes; amounts belong to the whole role",
            ),
            (
                self.running == Running::Evict,
                "only maintenance evicts running jobs; a booking can keep them",
            ),
        ])
    }
}
