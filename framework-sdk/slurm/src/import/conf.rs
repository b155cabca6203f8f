//! Reads the syntax of `slurm.conf` and `topology.conf`.
//!
//! See <https://slurm.schedmd.com/slurm.conf.html>.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::Error;
use super::files::{self, Line};
use super::setting::{Ledger, Record, Section, Setting};

/// Bounds the work for files that include each other many times.
const MAX_FILES: usize = 10_000;
const MAX_DEPTH: usize = 32;

/// The keys that begin a record, which takes the rest of the line.
const HEADS: [(&str, Section); 7] = [
    ("NodeName", Section::Node),
    ("NodeSet", Section::NodeSet),
    ("PartitionName", Section::Partition),
    ("DownNodes", Section::NodeState),
    ("FrontendName", Section::NodeState),
    ("SwitchName", Section::Switch),
    ("BlockName", Section::Switch),
];

/// Reads a file and its includes. The first record has the keys of no other, in `section`.
pub(super) fn read(
    path: &Path,
    section: Section,
    ledger: &mut Ledger,
) -> Result<Vec<Record>, Error> {
    let mut reader = Reader {
        ledger,
        global: Record::new(section, None),
        records: Vec::new(),
        defaults: Vec::new(),
        unused_defaults: Vec::new(),
        open: Vec::new(),
        files: 0,
    };
    reader.file(path)?;
    for setting in &reader.unused_defaults {
        setting.no_effect("no line follows that would inherit it");
    }
    if section == Section::Global && reader.ledger.settings.is_empty() {
        let name = reader.ledger.name_of(path);
        reader.ledger.fault((&name, 1), "the file has no settings");
    }
    reader.records.insert(0, reader.global);
    Ok(reader.records)
}

struct Reader<'a> {
    ledger: &'a mut Ledger,
    global: Record,
    records: Vec<Record>,
    /// The settings of the `DEFAULT` lines so far.
    defaults: Vec<Rc<Setting>>,
    unused_defaults: Vec<Rc<Setting>>,
    /// The chain of includes.
    open: Vec<PathBuf>,
    files: usize,
}

impl Reader<'_> {
    fn file(&mut self, path: &Path) -> Result<(), Error> {
        let (text, name) = (files::read(path)?, self.ledger.name_of(path));
        self.open.push(identity(path));
        self.files += 1;
        for line in files::lines(&text, uncomment) {
            let text = line.text.trim_start();
            match text.split_once(char::is_whitespace) {
                Some((word, target)) if word.eq_ignore_ascii_case("include") => {
                    let at = (&name, line.number_of(text));
                    let target = target.trim().trim_matches(['"', '\'']);
                    let include = self.ledger.add(at, self.global.section, word, target);
                    self.include(&include, path)?;
                }
                Some(_) | None => self.line(&name, &line),
            }
        }
        self.open.pop();
        Ok(())
    }

    fn include(&mut self, include: &Setting, from: &Path) -> Result<(), Error> {
        include.is_used.set(true);
        let target = match self.global.peek("ClusterName") {
            Some(name) => include.value.replace("%c", &name.value.to_lowercase()),
            None if include.value.contains("%c") => {
                include.reject("%c needs a ClusterName above this line");
                return Ok(());
            }
            None => include.value.clone(),
        };
        let directories = [&*self.ledger.directory, &from.with_file_name("")];
        let paths = files::included(target.as_ref(), directories);
        if paths.is_empty() && files::is_pattern(&target) {
            include.not_carried("no file matches; copy the files beside slurm.conf");
        } else if paths.is_empty() {
            include.reject("there is no such file; copy it beside slurm.conf");
        }
        for path in paths {
            if self.open.contains(&identity(&path)) {
                include.reject(format!("{} includes itself", self.ledger.name_of(&path)));
            } else if self.open.len() >= MAX_DEPTH {
                include.reject(format!("includes are nested more than {MAX_DEPTH} deep"));
            } else if self.files >= MAX_FILES {
                include.reject(format!("more than {MAX_FILES} files are included"));
            } else {
                self.file(&path)?;
            }
        }
        Ok(())
    }

    fn line(&mut self, file: &Rc<str>, line: &Line) {
        let mut record: Option<Record> = None;
        let mut rest = line.text.trim_start();
        while !rest.is_empty() {
            let at = (file, line.number_of(rest));
            let (key, value, tail) = match pair(rest) {
                Ok(pair) => pair,
                Err(fault) => return self.ledger.fault(at, &fault),
            };
            rest = tail.trim_start();
            let head = HEADS.iter().find(|it| it.0.eq_ignore_ascii_case(key));
            match (&mut record, head) {
                (Some(_), Some(_)) => {
                    let fault = format!("{key} must begin a line; is a backslash before it?");
                    return self.ledger.fault(at, &fault);
                }
                (Some(record), None) => {
                    record.push(self.ledger.add(at, record.section, key, value))
                }
                (None, Some(_)) if value.is_empty() || value.contains('=') => {
                    return self
                        .ledger
                        .fault(at, &format!("expected a name after {key}="));
                }
                (None, Some((_, section))) => {
                    let head = self.ledger.add(at, *section, key, value);
                    record = Some(Record::new(*section, Some(head)));
                }
                (None, None) => {
                    let setting = self.ledger.add(at, self.global.section, key, value);
                    self.global.push(setting);
                }
            }
        }
        record.into_iter().for_each(|it| self.finish(it));
    }

    fn finish(&mut self, mut record: Record) {
        let section = record.section;
        let has_defaults = matches!(section, Section::Node | Section::Partition);
        if has_defaults && record.name().eq_ignore_ascii_case("DEFAULT") {
            self.defaults.extend_from_slice(&record.settings);
            self.unused_defaults.extend(record.settings);
        } else {
            let defaults = self.defaults.iter().filter(|it| it.section == section);
            record.settings = defaults.cloned().chain(record.settings).collect();
            self.unused_defaults.retain(|it| it.section != section);
            self.records.push(record);
        }
    }
}

fn identity(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Cuts a line at the first `#` without a backslash. As in Slurm, quotes do not protect it.
fn uncomment(line: &str) -> String {
    let mut text = String::new();
    for part in line.split_inclusive('#') {
        match part.strip_suffix("\\#") {
            Some(before) => text += &format!("{before}#"),
            None => return text + part.trim_end_matches('#'),
        }
    }
    text
}

/// Splits off the first `Key=value`, and returns the rest too.
fn pair(text: &str) -> Result<(&str, &str, &str), String> {
    let word = |text: &str| text.find(char::is_whitespace).unwrap_or(text.len());
    let is_key =
        |key: &str| !key.is_empty() && key.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let split = text.split_once('=').map(|(key, it)| (key.trim_end(), it));
    let Some((key, after)) = split.filter(|it| is_key(it.0)) else {
        let found = &text[..word(text)];
        return Err(format!(
            "expected Key=value, not '{found:.40}'; a value with spaces needs double quotes"
        ));
    };
    let start = after.trim_start();
    if let Some(quote) = start.chars().next().filter(|it| matches!(it, '"' | '\'')) {
        let closed = start[1..].split_once(quote);
        let (value, rest) = closed.ok_or(format!("the quote after {key}= is not closed"))?;
        return Ok((key, value, rest));
    }
    let (value, rest) = start.split_at(word(start));
    // `Nodes= State=UP` has no nodes, whereas `SchedulerParameters= bf_window=60` has a value.
    let is_next_key = value.contains('=') && value.starts_with(char::is_uppercase);
    let is_empty = start.len() < after.len()
        && (is_next_key || value.contains('=') && key.eq_ignore_ascii_case("Nodes"))
        && !key.eq_ignore_ascii_case("TRESBillingWeights");
    Ok(if is_empty {
        (key, "", start)
    } else {
        (key, value, rest)
    })
}
