//! Reads the output of `sacctmgr -P show qos` or `-p`, with any columns.

use std::path::Path;
use std::rc::Rc;

use super::setting::{Ledger, Record, Section, Setting};
use super::{Error, files};

const ADVICE: &str = "write the list with `sacctmgr -P show qos`";

/// Adds the QOS to `records`, or their settings if a dump has defined them.
pub(super) fn read(
    path: &Path,
    records: &mut Vec<Record>,
    ledger: &mut Ledger,
) -> Result<(), Error> {
    let (text, file) = (files::read(path)?, ledger.name_of(path));
    let lines = text.lines().zip(1..);
    let mut lines = lines.filter(|(it, _)| !it.trim().is_empty() && !it.starts_with('#'));
    let (header, first) = lines.next().unwrap_or(("", 1));
    let mut delimiters = ['|', ';', '\t', ','].into_iter();
    let delimiter = delimiters.find(|it| header.contains(*it)).unwrap_or('|');
    let columns = cells(header, delimiter);
    let is_name = |column: &str| column.eq_ignore_ascii_case("Name");
    let Some(name) = columns.iter().position(|it| is_name(it)) else {
        let fault = if header.split_whitespace().any(is_name) {
            "this is sacctmgr's fixed-width table, which cuts long values short"
        } else {
            "expected a header with the column Name"
        };
        ledger.fault((&file, first), &format!("{fault}; {ADVICE}"));
        return Ok(());
    };
    let rows = lines.map(|(line, number)| (cells(line, delimiter), number));
    let rows = rows.filter(|it| it.0 != columns && it.0.iter().any(|cell| !cell.is_empty()));
    let mut rows: Vec<_> = rows.collect();
    // A spreadsheet may end with a row of sums. Slurm writes the names of QOS in lower case.
    let is_sum = |name: &&str| ["Total", "TOTAL", "Sum", "Grand Total"].contains(name);
    rows.pop_if(|it| it.0.iter().any(is_sum));
    if rows.is_empty() {
        ledger.fault((&file, first), &format!("the list has no QOS; {ADVICE}"));
    }
    for (cells, number) in rows {
        let (at, found, wanted) = ((&file, number), cells.len(), columns.len());
        if found != wanted {
            let fault = format!("the line has {found} fields, but the header {wanted}; {ADVICE}");
            ledger.fault(at, &fault);
        } else if cells[name].is_empty() {
            ledger.fault(at, "the QOS has no name");
        } else {
            let head = ledger.add(at, Section::Qos, columns[name], cells[name]);
            let record = record_of(head, records);
            let pairs = columns.iter().zip(cells);
            for (column, cell) in pairs.filter(|it| !is_name(it.0) && !it.1.is_empty()) {
                record.push(ledger.add(at, Section::Qos, column, cell));
            }
        }
    }
    Ok(())
}

/// The record of the QOS that `head` names, created on first use.
fn record_of(head: Rc<Setting>, records: &mut Vec<Record>) -> &mut Record {
    let is_same = |it: &Record| it.section == Section::Qos && head.is(it.name());
    let index = records.iter().position(is_same).unwrap_or(records.len());
    let record = Record::new(Section::Qos, Some(head));
    if index == records.len() {
        records.push(record);
    }
    &mut records[index]
}

/// Splits a line at the delimiters outside double quotes, which a spreadsheet may have added.
fn cells(line: &str, delimiter: char) -> Vec<&str> {
    let mut is_quoted = false;
    let cells = line.split(|letter| {
        is_quoted ^= letter == '"';
        letter == delimiter && !is_quoted
    });
    cells.map(|it| it.trim().trim_matches('"').trim()).collect()
}
