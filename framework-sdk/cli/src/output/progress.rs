//! Reports progress on stderr: the subject, its state, the elapsed time and how to stop waiting. A
//! terminal gets an indicatif bar or spinner, and other streams get a line per change.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use mete_model::Span;

use super::shared::ProgressLine;
use super::{note, printable, view};

/// How often the spinner advances.
const SPINNER_INTERVAL: Duration = Duration::from_millis(150);

/// How to report progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// A progress bar on a terminal, otherwise one line per change
    #[default]
    Auto,
    /// One line per change
    Plain,
    /// One JSON object per change
    Json,
    /// No progress output
    None,
}

/// The progress of one operation.
#[derive(Debug)]
pub struct Progress {
    /// `Auto` only if stderr can show a bar.
    mode: Mode,
    what: String,
    hint: &'static str,
    started: Instant,
    /// The last state reported.
    state: String,
    /// The finished and the total amount of work, if known.
    fraction: Option<(u64, u64)>,
    /// The bar, while it is on the terminal.
    bar: Option<ProgressBar>,
}

impl Progress {
    /// Starts reporting on `what`. `hint` says how to stop waiting.
    #[must_use]
    pub fn new(mode: Mode, what: impl Into<String>, hint: &'static str) -> Self {
        let is_plain = mode == Mode::Auto && ProgressDrawTarget::stderr().is_hidden();
        Self {
            mode: if is_plain { Mode::Plain } else { mode },
            what: what.into(),
            hint,
            started: Instant::now(),
            state: String::new(),
            fraction: None,
            bar: None,
        }
    }

    /// Reports the state if it has changed. A bar is always redrawn.
    pub fn report(&mut self, state: &str) {
        let new = state != self.state;
        state.clone_into(&mut self.state);
        match self.mode {
            Mode::Auto => self.draw(),
            Mode::Plain if new => note(&self.line()),
            Mode::Json if new => note(&self.json()),
            Mode::Plain | Mode::Json | Mode::None => {}
        }
    }

    /// Sets how much of the work is done. The next report draws a bar instead of only a spinner.
    pub fn set_fraction(&mut self, done: u64, total: u64) {
        self.fraction = (total > 0).then_some((done, total));
    }

    /// Draws the bar again after [`Progress::clear`].
    pub fn tick(&mut self) {
        if self.mode == Mode::Auto && !self.state.is_empty() {
            self.draw();
        }
    }

    /// Erases the bar. Call it before writing other output.
    pub fn clear(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }

    fn elapsed(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn line(&self) -> String {
        let elapsed = Span::seconds(self.elapsed() / 1000).rough();
        format!(
            "-- {} {}   {elapsed}   {} --",
            self.what, self.state, self.hint
        )
    }

    fn json(&self) -> String {
        view::to_json(&ProgressLine::new(&self.what, &self.state, self.elapsed())).to_string()
    }

    fn draw(&mut self) {
        let style = self.style();
        let bar = self.bar.get_or_insert_with(|| {
            let bar = ProgressBar::no_length().with_style(style.clone());
            let bar = bar
                .with_prefix(printable(&self.what))
                .with_elapsed(self.started.elapsed());
            bar.enable_steady_tick(SPINNER_INTERVAL);
            bar
        });
        bar.set_style(style);
        if let Some((done, total)) = self.fraction {
            bar.set_length(total);
            bar.set_position(done);
        }
        bar.set_message(printable(&self.state));
    }

    /// A single line, because redrawing two would erase a note that was printed in between. A bar
    /// takes the place of the hint, and only the state is truncated.
    fn style(&self) -> ProgressStyle {
        let end = self.fraction.map_or(self.hint, |_| "[{bar:20}]");
        let template = ["{spinner} {prefix} {wide_msg} {elapsed}  ", end].concat();
        let style = ProgressStyle::with_template(&template);
        let style = style.unwrap_or_else(|_| ProgressStyle::default_spinner());
        style.tick_chars("|/-\\ ").progress_chars("=> ")
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_shows_state_and_hint() {
        let mut progress = Progress::new(Mode::None, "train-41", "Ctrl-C leaves it running");
        progress.report("waits: NO_CAPACITY");
        assert_eq!(
            progress.line(),
            "-- train-41 waits: NO_CAPACITY   0s   Ctrl-C leaves it running --"
        );
        let json: serde_json::Value = serde_json::from_str(&progress.json()).expect("JSON");
        assert_eq!(json["state"], "waits: NO_CAPACITY");
    }
}
