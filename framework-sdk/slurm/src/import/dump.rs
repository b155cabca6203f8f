//! Reads the file that `sacctmgr dump` writes: lines such as `User - 'u1':Fairshare=1`.

use std::path::Path;

use super::setting::{Ledger, Position, Record, Section};
use super::{Error, files};

/// Recent releases of Slurm also dump the QOS.
const TITLES: [(&str, Section); 7] = [
    ("QOS", Section::Qos),
    ("Cluster", Section::Cluster),
    ("Machine", Section::Cluster),
    ("Parent", Section::Parent),
    ("Account", Section::Account),
    ("Project", Section::Account),
    ("User", Section::User),
];

const ADVICE: &str = "write the file with `sacctmgr dump CLUSTER file=FILE`";

pub(super) fn read(path: &Path, ledger: &mut Ledger) -> Result<Vec<Record>, Error> {
    let (text, file) = (files::read(path)?, ledger.name_of(path));
    let uncomment = |line: &str| {
        let is_comment = line.trim_start().starts_with('#');
        if is_comment { "" } else { line }.to_owned()
    };
    let lines = files::lines(&text, uncomment);
    if lines.is_empty() {
        ledger.fault((&file, 1), &format!("the file has no accounts; {ADVICE}"));
    }
    let mut records = Vec::new();
    for line in lines {
        let at = (&file, line.number_of(&line.text));
        match record(&line.text, at, ledger) {
            Ok(record) => records.push(record),
            Err(fault) => ledger.fault(at, &fault),
        }
    }
    Ok(records)
}

fn record(line: &str, at: Position<'_>, ledger: &mut Ledger) -> Result<Record, String> {
    let (title, rest) = line.split_once('-').unwrap_or_default();
    let title = title.trim();
    let Some((_, section)) = TITLES.iter().find(|it| it.0.eq_ignore_ascii_case(title)) else {
        return Err(format!(
            "expected a line such as Account - 'NAME':Fairshare=1; {ADVICE}"
        ));
    };
    let (name, mut rest) = value(rest)?;
    if name.is_empty() {
        return Err(format!("the name after '{title} -' is missing"));
    }
    let mut record = Record::new(*section, Some(ledger.add(at, *section, title, name)));
    while !rest.trim().is_empty() {
        let pair = rest.split_once('=').filter(|it| !it.0.contains(':'));
        let (key, after) = pair.ok_or_else(|| format!("expected Key=value, not '{rest:.40}'"))?;
        let (text, tail) = value(after)?;
        rest = tail;
        // `QOS+=a,b` is `QOS=+a,+b`.
        let (key, sign) = key.split_at(key.trim_end_matches(['+', '-']).len());
        let text = format!("{sign}{}", text.replace(',', &format!(",{sign}")));
        let setting = ledger.add(at, *section, key.trim(), &text);
        if sign.is_empty() {
            record.push(setting);
        } else {
            record.settings.push(setting);
        }
    }
    Ok(record)
}

/// Splits off a value, and returns what follows its colon.
fn value(text: &str) -> Result<(&str, &str), String> {
    let text = text.trim_start();
    if let Some(quote) = text.chars().next().filter(|it| matches!(it, '"' | '\'')) {
        // sacctmgr does not escape the apostrophes of a description.
        let mut ends = text.match_indices(quote).skip(1);
        let closed = ends.find_map(|(at, _)| Some((&text[1..at], next(&text[at + 1..])?)));
        return closed.ok_or_else(|| format!("the quote in {text:.40} is not closed"));
    }
    let mut ends = text.match_indices([':', '#']);
    let end = ends.find(|(at, mark)| {
        // The colons of `gres/gpu:a100=2` and `12:00:00` do not end the value.
        let item = text[..*at].rsplit(',').next().unwrap_or_default();
        let is_inner = (item.to_lowercase().starts_with("gres/") && !item.contains('='))
            || text[at + 1..].starts_with(|c: char| c.is_ascii_digit());
        *mark == "#" || !is_inner
    });
    let (value, rest) = text.split_at(end.map_or(text.len(), |it| it.0));
    Ok((value.trim_end(), next(rest).unwrap_or_default()))
}

/// The next fields, if `text` begins at the end of a field.
fn next(text: &str) -> Option<&str> {
    let text = text.trim_start();
    let is_last = text.is_empty() || text.starts_with('#');
    text.strip_prefix(':').or(is_last.then_some(""))
}
