//! The keys of Slurm's files, each with its position and what became of it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::Error;

/// What became of a key, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The policy has the same effect.
    Carried,
    /// It does not concern jobs, or switches a feature off.
    Irrelevant,
    /// Slurm ignores it in this configuration.
    NoEffect,
    /// The policy has a similar effect, or a part of it.
    Approximated,
    /// The policy lacks it.
    NotCarried,
}

/// The kind of line that a key is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Section {
    Global,
    Node,
    NodeSet,
    Partition,
    /// `DownNodes` and `FrontendName`.
    NodeState,
    /// A line of `topology.conf` that defines no switch or block.
    Topology,
    Switch,
    Cluster,
    Parent,
    Account,
    User,
    Qos,
}

/// One `Key=value`, or one cell of a list.
#[derive(Debug)]
pub(super) struct Setting {
    pub(super) file: Rc<str>,
    pub(super) line: usize,
    pub(super) section: Section,
    pub(super) key: String,
    pub(super) value: String,
    /// Whether a translator has dealt with it.
    pub(super) is_used: Cell<bool>,
    /// Reasons, each with the names that end its sentence.
    notes: RefCell<BTreeMap<(Outcome, String), BTreeSet<String>>>,
    fault: RefCell<Option<String>>,
}

impl Setting {
    pub(super) fn has_key(&self, key: &str) -> bool {
        self.key.eq_ignore_ascii_case(key)
    }

    pub(super) fn is(&self, value: &str) -> bool {
        self.value.eq_ignore_ascii_case(value)
    }

    /// The entries of a comma-separated value.
    pub(super) fn items(&self) -> impl Iterator<Item = &str> {
        let items = self.value.split(',').map(str::trim);
        items.filter(|it| !it.is_empty())
    }

    /// The entries in lower case, as Slurm stores accounts, QOS and flags.
    pub(super) fn words(&self) -> BTreeSet<String> {
        self.items().map(str::to_lowercase).collect()
    }

    /// Parses the value. An error fails the import.
    pub(super) fn parse<T>(&self, parse: impl FnOnce(&str) -> Result<T, String>) -> Option<T> {
        parse(&self.value).map_err(|it| self.reject(it)).ok()
    }

    pub(super) fn reject(&self, fault: impl Into<String>) {
        self.fault.replace(Some(fault.into()));
    }

    pub(super) fn no_effect(&self, reason: impl Into<String>) {
        self.note(Outcome::NoEffect, reason.into());
    }

    pub(super) fn approximated(&self, reason: impl Into<String>) {
        self.note(Outcome::Approximated, reason.into());
    }

    pub(super) fn not_carried(&self, reason: impl Into<String>) {
        self.note(Outcome::NotCarried, reason.into());
    }

    /// Like [`Self::approximated`]. The names of all calls with one reason are listed after it.
    pub(super) fn approximated_for(&self, reason: &str, name: &str) {
        self.is_used.set(true);
        let mut notes = self.notes.borrow_mut();
        let names = notes.entry((Outcome::Approximated, reason.to_owned()));
        names.or_default().insert(name.to_owned());
    }

    fn note(&self, outcome: Outcome, reason: String) {
        self.is_used.set(true);
        self.notes
            .borrow_mut()
            .entry((outcome, reason))
            .or_default();
    }

    /// The worst outcome in its notes and all their reasons, if a translator has dealt with it.
    pub(super) fn outcome(&self) -> Option<(Outcome, String)> {
        let notes = self.notes.borrow();
        let reasons = notes.iter().rev().map(|((_, reason), names)| {
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            format!("{reason} {}", names.join(", "))
                .trim_end()
                .to_owned()
        });
        let reasons = reasons.collect::<Vec<_>>().join("; ");
        let worst = notes.keys().next_back().map_or(Outcome::Carried, |it| it.0);
        self.is_used.get().then_some((worst, reasons))
    }
}

/// A node, partition, association or QOS, or all global settings.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) section: Section,
    /// The setting that names it; none for the global settings.
    pub(super) head: Option<Rc<Setting>>,
    /// Those of `DEFAULT` lines come first.
    pub(super) settings: Vec<Rc<Setting>>,
}

impl Record {
    pub(super) fn new(section: Section, head: Option<Rc<Setting>>) -> Self {
        head.iter().for_each(|it| it.is_used.set(true));
        Self {
            section,
            head,
            settings: Vec::new(),
        }
    }

    pub(super) fn name(&self) -> &str {
        self.head.as_ref().map_or("", |it| &it.value)
    }

    /// Calls `note` with the setting that names the record.
    pub(super) fn on_head(&self, note: impl FnOnce(&Setting)) {
        if let Some(head) = &self.head {
            note(head);
        }
    }

    /// The value in force, which counts as carried over from now on unless it gets a note.
    /// `key` may list synonyms, separated by `|`.
    pub(super) fn take(&self, key: &str) -> Option<&Rc<Setting>> {
        self.all(key).for_each(|it| it.is_used.set(true));
        self.peek(key)
    }

    /// Like [`Self::take`], without counting it as carried over.
    pub(super) fn peek(&self, key: &str) -> Option<&Rc<Setting>> {
        self.all(key).next_back()
    }

    fn all(&self, key: &str) -> impl DoubleEndedIterator<Item = &Rc<Setting>> {
        let settings = self.settings.iter();
        settings.filter(move |it| key.split('|').any(|key| it.has_key(key)))
    }

    /// Takes and parses a value.
    pub(super) fn parse<T>(&self, key: &str, parse: fn(&str) -> Result<T, String>) -> Option<T> {
        self.take(key)?.parse(parse)
    }

    /// Adds a setting, which replaces an earlier one with its key.
    pub(super) fn push(&mut self, setting: Rc<Setting>) {
        let may_repeat = ["SlurmctldHost", "Prolog", "Epilog"];
        if let Some(earlier) = self.peek(&setting.key)
            && earlier.value != setting.value
            && !may_repeat.iter().any(|it| setting.has_key(it))
        {
            earlier.no_effect(format!("{}:{} replaces it", setting.file, setting.line));
        }
        self.settings.push(setting);
    }
}

/// All settings that were read, and the faults in the files' syntax.
#[derive(Debug)]
pub(super) struct Ledger {
    /// The directory of `slurm.conf`.
    pub(super) directory: PathBuf,
    pub(super) settings: Vec<Rc<Setting>>,
    faults: Vec<String>,
}

/// A file's name and a line in it.
pub(super) type Position<'a> = (&'a Rc<str>, usize);

impl Ledger {
    pub(super) fn new(slurm_conf: &Path) -> Self {
        Self {
            directory: slurm_conf.with_file_name(""),
            settings: Vec::new(),
            faults: Vec::new(),
        }
    }

    /// A file's name in the report.
    pub(super) fn name_of(&self, path: &Path) -> Rc<str> {
        let short = path.strip_prefix(&self.directory).unwrap_or(path);
        short.to_string_lossy().into()
    }

    pub(super) fn add(
        &mut self,
        (file, line): Position<'_>,
        section: Section,
        key: &str,
        value: &str,
    ) -> Rc<Setting> {
        let setting = Rc::new(Setting {
            file: Rc::clone(file),
            line,
            section,
            key: key.to_owned(),
            value: value.to_owned(),
            is_used: Cell::new(false),
            notes: RefCell::default(),
            fault: RefCell::default(),
        });
        self.settings.push(Rc::clone(&setting));
        setting
    }

    pub(super) fn fault(&mut self, (file, line): Position<'_>, fault: &str) {
        self.faults.push(format!("{file}:{line}: {fault}"));
    }

    /// Fails if there has been a fault. A name that is not UTF-8 would never match, so it is one.
    pub(super) fn check(&self) -> Result<(), Error> {
        let rejected = self.settings.iter().filter_map(|it| {
            let is_garbled = it.is_used.get() && it.value.contains(char::REPLACEMENT_CHARACTER);
            let garbled = is_garbled.then(|| "is not UTF-8 text".to_owned());
            let fault = garbled.or_else(|| it.fault.borrow().clone())?;
            let (file, line, key, value) = (&it.file, it.line, &it.key, &it.value);
            Some(format!("{file}:{line}: {key}={value:.80}: {fault}"))
        });
        let faults: Vec<String> = self.faults.iter().cloned().chain(rejected).collect();
        if faults.is_empty() {
            Ok(())
        } else {
            Err(Error::Invalid(faults))
        }
    }
}
