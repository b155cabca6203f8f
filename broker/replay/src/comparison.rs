//! The reports of several replays: two configurations side by side, or repeated runs.

use std::slice;

use mete_cli::error::Outcome;
use mete_cli::output::{Style, Table};
use mete_cli::view;

use crate::figures::{Figure, ReplayRangeView, Section, sections};
use crate::report::ReplayView;

/// The names of the sides, in order.
pub const SIDES: [&str; 2] = ["baseline", "alternative"];

view! {
    struct ReplayComparisonView as "ReplayComparison" {
        name: String,
        baseline: ReplayView,
        alternative: ReplayView,
    }

    struct ReplayRunsView(name: &str, baseline: Vec<ReplayView>, alternative: Vec<ReplayView>)
    as "ReplayRuns" {
        name: String = name.to_owned(),
        figures: Vec<ReplayFigureView> = figures(&baseline, &alternative),
        /// The report of each run.
        baseline: Vec<ReplayView> = baseline,
        /// Empty unless two configurations are compared.
        alternative: Vec<ReplayView> = alternative,
    }

    /// A row of a table. Times are in milliseconds.
    struct ReplayFigureView {
        table: String,
        name: String,
        baseline: Option<ReplayRangeView>,
        alternative: Option<ReplayRangeView>,
    }
}

fn figures(baseline: &[ReplayView], alternative: &[ReplayView]) -> Vec<ReplayFigureView> {
    let mut views = Vec::new();
    for Section { title, figures } in sections(&[baseline, alternative]) {
        views.extend(figures.into_iter().map(|mut it| {
            let [baseline, alternative] = [0, 1].map(|side| it.values[side].take());
            ReplayFigureView::new(title.to_lowercase(), it.name, baseline, alternative)
        }));
    }
    views
}

fn tables(baseline: &[ReplayView], alternative: &[ReplayView]) -> Outcome<String> {
    let tables = sections(&[baseline, alternative]).map(|section| {
        let side = |side: usize| move |it: &Figure| it.show(it.values[side].as_ref());
        let mut table = Table::plain(&section.figures).column(section.title, |it| &it.name);
        table = if alternative.is_empty() {
            table.column("MEDIAN", side(0))
        } else {
            table
                .column("BASELINE", side(0))
                .column("ALTERNATIVE", side(1))
                .column("CHANGE", Figure::change)
        };
        if section.has_recorded() {
            table = table.column("RECORDED", |it| it.show(it.recorded.as_ref()));
        }
        table.finish(None).text(&Style::default())
    });
    Ok(tables.into_iter().collect::<Outcome<Vec<_>>>()?.join("\n"))
}

impl ReplayComparisonView {
    /// A table for each kind of figure.
    ///
    /// # Errors
    /// A table cannot be rendered.
    pub fn text(&self) -> Outcome<String> {
        tables(
            slice::from_ref(&self.baseline),
            slice::from_ref(&self.alternative),
        )
    }
}

impl ReplayRunsView {
    /// The same tables, with medians and ranges.
    ///
    /// # Errors
    /// A table cannot be rendered.
    pub fn text(&self) -> Outcome<String> {
        tables(&self.baseline, &self.alternative)
    }
}
