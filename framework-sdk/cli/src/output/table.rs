//! Builds a [`Listing`] from a slice of sources: one view and one table row for each.

use std::fmt::Display;

use serde_json::{Map, Value};

use super::view::{field_names, to_json};
use super::{Listing, Row, View};

/// A listing under construction. Cells are computed from the sources rather than from the views,
/// because tables also show what the JSON does not hold.
#[derive(Debug)]
#[must_use]
pub struct Table<'a, S> {
    sources: &'a [S],
    listing: Listing,
}

impl<'a, S> Table<'a, S> {
    /// Starts a listing of the envelope kind `kind`.
    pub fn new<V: View>(kind: &'static str, sources: &'a [S], view: impl Fn(&'a S) -> V) -> Self {
        debug_assert!(V::KINDS.contains(&kind), "{kind} is not declared");
        let mut table = Self::untyped(kind, sources, |source| to_json(&view(source)));
        table.listing.fields = Some(field_names::<V>);
        table
    }

    /// Starts a table without JSON items, for use inside a text.
    pub fn plain(sources: &'a [S]) -> Self {
        Self::untyped("", sources, |_| Value::Null)
    }

    /// Starts a listing of items whose keys are only known at run time.
    pub fn untyped(kind: &'static str, sources: &'a [S], item: impl Fn(&'a S) -> Value) -> Self {
        let rows = sources.iter().map(|source| {
            let facts = if let Value::Object(facts) = item(source) {
                facts
            } else {
                Map::new()
            };
            let name = facts.get("name").and_then(Value::as_str);
            Row {
                name: name.unwrap_or_default().to_owned(),
                facts,
                ..Row::default()
            }
        });
        let listing = Listing {
            kind,
            narrow: usize::MAX,
            rows: rows.collect(),
            ..Listing::default()
        };
        Self { sources, listing }
    }

    /// Adds a column. An empty cell is shown as `-`.
    pub fn column<C: Display>(mut self, header: &'static str, cell: impl Fn(&'a S) -> C) -> Self {
        self.listing.columns.push(header);
        self.each(|row, source| row.cells.push(cell(source).to_string()))
    }

    /// Makes the columns that follow appear only with `-o wide`.
    pub fn wide(mut self) -> Self {
        self.listing.narrow = self.listing.columns.len();
        self
    }

    /// Sets what `-o name` and `--check` call a row, if that is not the view's `name` field.
    pub fn name<C: Display>(self, name: impl Fn(&'a S) -> C) -> Self {
        self.each(|row, source| row.name = name(source).to_string())
    }

    /// Sets why a row fails `--check`; an empty text means that it passes.
    pub fn problem<C: Display>(self, problem: impl Fn(&'a S) -> C) -> Self {
        self.each(|row, source| row.problem = problem(source).to_string())
    }

    /// Sets the line below the table.
    pub fn footer(mut self, footer: impl Into<String>) -> Self {
        self.listing.footer = footer.into();
        self
    }

    /// Completes the listing with the revision that it was read at, if there is one.
    #[must_use]
    pub fn finish(mut self, revision: impl Into<Option<u64>>) -> Listing {
        self.listing.revision = revision.into();
        self.listing
    }

    fn each(mut self, update: impl Fn(&mut Row, &'a S)) -> Self {
        for (row, source) in self.listing.rows.iter_mut().zip(self.sources) {
            update(row, source);
        }
        self
    }
}
