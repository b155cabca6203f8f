//! The report of one or two replays as an HTML page that needs no script and no other file.

use maud::{DOCTYPE, Markup, PreEscaped, html};
use mete_cli::output::display::{local_time, span};
use mete_model::Span;

use crate::comparison::SIDES;
use crate::figures::{Section, sections};
use crate::report::{ReplayView, resources};
use crate::schedule::{End, Schedule};
use crate::trace::Trace;

/// The points of a curve.
const POINTS: u32 = 200;

/// The size of a plot without its axes.
const WIDTH: f64 = 800.0;
const HEIGHT: f64 = 160.0;

/// One configuration, and its runs.
#[derive(Debug)]
pub struct Side {
    /// Its nodes and policy.
    pub description: String,
    /// The input of its first run, which is the one that is plotted.
    pub trace: Trace,
    /// The result of that run.
    pub schedule: Schedule,
    /// The figures of each run. There is at least one.
    pub reports: Vec<ReplayView>,
}

/// Renders the page.
#[must_use]
pub fn render(name: &str, sides: &[Side]) -> String {
    let reports: Vec<&[ReplayView]> = sides.iter().map(|it| &it.reports[..]).collect();
    let names = if sides.len() > 1 {
        &SIDES[..]
    } else {
        &["replayed"]
    };
    let duration = reports
        .iter()
        .map(|it| it[0].duration_ms)
        .max()
        .unwrap_or(0)
        .max(1);
    let [cluster, roles @ ..] = sections(&reports);
    let used = sides
        .iter()
        .map(|it| resources(&it.schedule))
        .max_by_key(Vec::len)
        .unwrap_or_default();
    let page = html! {
        (DOCTYPE) html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width";
                title { "Replay of " (name) }
                style { (PreEscaped(include_str!("page.css"))) }
            }
            body {
                h1 { "Replay of " (name) }
                @for ((side, name), class) in sides.iter().zip(names).zip(SIDES) {
                    p { b.(class) { (name) } ": " (side.description) }
                    @for warning in &side.reports[0].warnings { p { "Warning: " (warning) } }
                }
                (table(&cluster, names, false))
                @for section in &roles { (table(section, names, true)) }
                (plot("waiting jobs", sides, duration, waiting))
                @for resource in &used {
                    (plot(&format!("use of {}", resource.name), sides, duration, |side| {
                        let attempts = side.schedule.jobs.iter().flat_map(|it| &it.attempts);
                        attempts.map(|it| (it.started, it.ended, it.held.get(&resource.kind) as f64 / resource.unit)).collect()
                    }))
                }
                p {
                    "The plots count time from the first submission"
                    @if let Some(start) = sides.first().and_then(|it| it.trace.start) { ", at " (local_time(start.0)) }
                    ". Waits cover only the jobs that ended."
                    @if let Some(runs) = reports.first().filter(|it| it.len() > 1) {
                        " The tables have the median and range of " (runs.len()) " runs, and the plots show the first."
                    }
                }
            }
        }
    };
    page.into_string()
}

fn table(section: &Section, names: &[&str], has_bars: bool) -> Markup {
    let values = section
        .figures
        .iter()
        .flat_map(|it| it.values.iter().chain([&it.recorded]));
    let (max, has_recorded) = (
        values.flatten().map(|it| it.median).fold(1.0, f64::max),
        section.has_recorded(),
    );
    html! {
        h2 { (section.title.to_lowercase()) @if has_bars { " by role" } }
        table {
            thead { tr {
                td {}
                @for (name, class) in names.iter().zip(SIDES) { th.(class) { (name) } }
                @if names.len() > 1 { th { "change" } }
                @if has_recorded { th.recorded { "recorded" } }
            } }
            tbody { @for figure in &section.figures { tr {
                th { (figure.name) }
                @for value in &figure.values { td { (figure.show(value.as_ref())) } }
                @if names.len() > 1 { td { (figure.change()) } }
                @if has_recorded { td { (figure.show(figure.recorded.as_ref())) } }
                @if has_bars { td.bars {
                    @for (value, class) in figure.values.iter().zip(SIDES).chain([(&figure.recorded, "recorded")]) {
                        @if let Some(range) = value { div.(class) style=(format!("width:{:.1}%", range.median / max * 100.0)) {} }
                    }
                } }
            } } }
        }
    }
}

/// An amount from one time to another.
type Period = (Span, Span, f64);

fn waiting(side: &Side) -> Vec<Period> {
    let mut periods = Vec::new();
    for (job, history) in side.trace.jobs.iter().zip(&side.schedule.jobs) {
        let begins =
            std::iter::once(job.submitted).chain(history.attempts.iter().map(|it| it.ended));
        let last =
            matches!(history.end, End::Unfinished(_)).then_some(Span(side.reports[0].duration_ms));
        periods.extend(
            begins
                .zip(history.attempts.iter().map(|it| it.started).chain(last))
                .map(|(from, to)| (from, to, 1.0)),
        );
    }
    periods
}

/// The mean sum of the periods in each of [`POINTS`] equal intervals.
fn means(periods: Vec<Period>, duration: u64) -> Vec<f64> {
    let (step, mut means) = (duration.div_ceil(POINTS.into()), vec![0.0; POINTS as usize]);
    for (Span(from), Span(to), amount) in periods {
        let reached = means
            .iter_mut()
            .skip(usize::try_from(from / step).unwrap_or(usize::MAX));
        for (mean, index) in reached.zip(from / step..=to / step) {
            *mean += amount
                * to.min((index + 1) * step)
                    .saturating_sub(from.max(index * step)) as f64
                / step as f64;
        }
    }
    means
}

fn plot(
    title: &str,
    sides: &[Side],
    duration: u64,
    periods: impl Fn(&Side) -> Vec<Period>,
) -> Markup {
    let curves: Vec<Vec<f64>> = sides
        .iter()
        .map(|it| means(periods(it), duration))
        .collect();
    // A whole number at each of the four lines, despite rounding errors.
    let max = (curves.iter().flatten().copied().fold(0.0, f64::max) / 4.0 - 1e-9).ceil() * 4.0;
    let point = |(index, value): (u32, &f64)| {
        format!(
            "{:.0},{:.1} ",
            WIDTH * f64::from(index) / f64::from(POINTS - 1),
            HEIGHT * (1.0 - value / max)
        )
    };
    html! { @if max > 0.0 {
        h2 { (title) }
        @if sides.len() > 1 { span.baseline { "── baseline " } span.alternative { "╌╌ alternative" } }
        svg viewBox="-60 -10 900 200" role="img" aria-label=(title) {
            @for quarter in 0..=4_u32 {
                @let part = f64::from(quarter) / 4.0;
                @let y = HEIGHT * (1.0 - part);
                line x2=(WIDTH) y1=(y) y2=(y) {}
                text x="-8" y=(y + 4.0) text-anchor="end" { (max * part) }
                text x=(WIDTH * part) y=(HEIGHT + 20.0) text-anchor="middle" { (span(duration / 4 * u64::from(quarter))) }
            }
            @for (curve, class) in curves.iter().zip(SIDES) {
                polyline.(class) points=((0..).zip(curve).map(point).collect::<String>()) { title { (class) } }
            }
        }
    } }
}
