//! The job options for mail. Each is both a flag and a job-file key.

use clap::{Args, ValueEnum};
use mete_proto::batch::v1::{self as wire, JobSpec, MailEvent};
use schemars::JsonSchema;
use serde::Deserialize;

/// The note for a job with mail at a site that sends none.
pub const NOT_SENT: &str = "no mail is sent: the site has no mail program";

/// Mail about a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[command(next_help_heading = "Mail")]
pub struct Mail {
    /// Send mail on these events, such as end,fail. An array gets one mail per event, unless
    /// array-tasks is listed
    #[arg(long = "mail-on", value_name = "EVENT,…", value_delimiter = ',')]
    pub on: Vec<Event>,
    /// Addresses to send it to, separated by commas [default: your user name]
    #[arg(long = "mail-to", value_name = "ADDRESS")]
    pub to: Option<String>,
}

/// A word in a list of events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "clap would print them as help")]
pub enum Event {
    None,
    All,
    Begin,
    End,
    Fail,
    Requeue,
    InvalidDepend,
    TimeLimit,
    #[serde(rename = "time-limit-90")]
    #[value(name = "time-limit-90")]
    TimeLimit90,
    #[serde(rename = "time-limit-80")]
    #[value(name = "time-limit-80")]
    TimeLimit80,
    #[serde(rename = "time-limit-50")]
    #[value(name = "time-limit-50")]
    TimeLimit50,
    ArrayTasks,
}

impl Event {
    fn events(self) -> &'static [MailEvent] {
        use MailEvent::{Begin, End, Fail, InvalidDepend, Requeue};
        match self {
            Self::None | Self::ArrayTasks => &[],
            Self::All => &[Begin, End, Fail, Requeue, InvalidDepend],
            Self::Begin => &[Begin],
            Self::End => &[End],
            Self::Fail => &[Fail],
            Self::Requeue => &[Requeue],
            Self::InvalidDepend => &[InvalidDepend],
            Self::TimeLimit => &[MailEvent::TimeLimit],
            Self::TimeLimit90 => &[MailEvent::TimeLimit90],
            Self::TimeLimit80 => &[MailEvent::TimeLimit80],
            Self::TimeLimit50 => &[MailEvent::TimeLimit50],
        }
    }
}

impl Mail {
    /// Applies the options, overriding what `spec` already contains.
    pub(super) fn apply(&self, spec: &mut JobSpec) {
        if !self.on.is_empty() {
            let mail = spec.mail.get_or_insert_default();
            let events = self.on.iter().flat_map(|it| it.events());
            let events = events.filter(|_| !self.on.contains(&Event::None));
            mail.events = events.map(|it| i32::from(*it)).collect();
            mail.per_element = self.on.contains(&Event::ArrayTasks);
        }
        if let Some(to) = &self.to {
            to.clone_into(&mut spec.mail.get_or_insert_default().recipients);
        }
    }
}

/// Whether a job asks for any mail.
#[must_use]
pub fn is_wanted(spec: &JobSpec) -> bool {
    spec.mail.as_ref().is_some_and(|it| !it.events.is_empty())
}

/// A job's events, as `--mail-on` spells them.
#[must_use]
pub fn words(mail: &wire::Mail) -> Vec<String> {
    let names = mail.events().map(|it| it.as_str_name());
    let names = names.map(|it| it.trim_start_matches("MAIL_EVENT_"));
    let names = names.chain(mail.per_element.then_some("ARRAY_TASKS"));
    names
        .map(|it| it.to_lowercase().replace('_', "-"))
        .collect()
}
