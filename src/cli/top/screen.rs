//! The interactive view of `mete top`: layout, key handling and pane selection, on ratatui.

use std::path::Path;
use std::time::Duration;

use crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::explain::Kind;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::Layout;
use ratatui::style::Style;
use ratatui::text::Text;
use ratatui::widgets::{Block, Borders, List, ListState, Paragraph, Wrap};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::draw::{self, Line, Pane, Subject};
use super::{Frame, fetch};
use crate::cli::why;

/// Capacity of the queue of terminal events.
const MAX_QUEUED_EVENTS: usize = 64;

/// Leaves raw mode and the alternate screen on drop.
struct RestoreTerminal;

impl Drop for RestoreTerminal {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = ratatui::try_restore();
    }
}

/// Reads keys and resizes on a separate thread, because terminal reads block.
fn events() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_EVENTS);
    std::thread::spawn(move || {
        while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {}
    });
    receiver
}

/// The key that an event stands for, or `None` for Ctrl-C, which sends no signal in raw mode.
fn key_code(key: KeyEvent) -> Option<KeyCode> {
    match (key.modifiers.contains(KeyModifiers::CONTROL), key.code) {
        (false, code) => Some(code),
        (true, KeyCode::Char('c')) => None,
        // Some terminals send these for Backspace and Enter.
        (true, KeyCode::Char('h')) => Some(KeyCode::Backspace),
        (true, KeyCode::Char('j')) => Some(KeyCode::Enter),
        (true, _) => Some(KeyCode::Null),
    }
}

/// The state of the user interface.
#[derive(Clone, Debug, Default)]
struct View {
    pane: Pane,
    selected: usize,
    filter: String,
    /// The filter is being typed.
    typing: bool,
    /// The help or a `why` answer, shown instead of the panes.
    overlay: Option<String>,
    /// Why the last refresh failed; empty if it succeeded.
    error: String,
}

const HELP: &str = "\
n nodes   q roles   j waiting claims   up/down select   w explain the selected line
/ filter (Enter keeps it, Escape clears it)   ? help   x exit

This view is read-only.";

/// The action that a key triggers.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Draw,
    Exit,
    Why(Subject),
}

impl View {
    fn lines(&self, frame: &Frame, width: usize) -> Vec<Line> {
        let mut lines = match self.pane {
            Pane::Roles => {
                let total = frame.status.total.clone().unwrap_or_default();
                draw::roles(&frame.roles, &total, width)
            }
            Pane::Nodes => {
                let mut lines = draw::strip(frame, width);
                lines.extend(draw::nodes(&frame.nodes, width));
                lines
            }
            Pane::Waiting => draw::waiting(frame, width),
        };
        lines.retain(|line| line.subject.is_none() || line.text.contains(&self.filter));
        lines
    }

    fn subjects(&self, frame: &Frame) -> Vec<Subject> {
        let lines = self.lines(frame, usize::MAX);
        lines.into_iter().filter_map(|line| line.subject).collect()
    }

    fn press(&mut self, key: KeyCode, frame: &Frame) -> Action {
        if self.overlay.take().is_some() {
            return Action::Draw;
        }
        if self.typing {
            self.selected = 0;
        }
        match (self.typing, key) {
            (_, KeyCode::Esc) => (self.typing, self.filter) = (false, String::new()),
            (true, KeyCode::Enter) => self.typing = false,
            (true, KeyCode::Backspace) => drop(self.filter.pop()),
            (true, KeyCode::Char(c)) => self.filter.push(c),
            (false, KeyCode::Char('n')) => (self.pane, self.selected) = (Pane::Nodes, 0),
            (false, KeyCode::Char('q')) => (self.pane, self.selected) = (Pane::Roles, 0),
            (false, KeyCode::Char('j')) => (self.pane, self.selected) = (Pane::Waiting, 0),
            (false, KeyCode::Char('x')) => return Action::Exit,
            (false, KeyCode::Char('/')) => (self.typing, self.filter) = (true, String::new()),
            (false, KeyCode::Char('?')) => self.overlay = Some(HELP.to_owned()),
            (false, KeyCode::Char('w')) => {
                let subject = self.subjects(frame).into_iter().nth(self.selected);
                return subject.map_or(Action::Draw, Action::Why);
            }
            (false, KeyCode::Up) => self.selected = self.selected.saturating_sub(1),
            (false, KeyCode::Down) => {
                let last = self.subjects(frame).len().saturating_sub(1);
                self.selected = self.selected.saturating_add(1).min(last);
            }
            _ => {}
        }
        Action::Draw
    }

    /// Draws the overlay, or else the totals, the pane and the key hints.
    fn render(&self, frame: &Frame, screen: &mut ratatui::Frame<'_>) {
        let area = screen.area();
        if let Some(overlay) = &self.overlay {
            let text = format!("{}\n\npress any key to return", overlay.trim_end());
            return screen.render_widget(Paragraph::new(text).wrap(Wrap { trim: false }), area);
        }
        let mut head = draw::head(&frame.status);
        if !self.error.is_empty() {
            head.insert(0, format!("OUT OF DATE, retrying: {}", self.error));
        }
        let height = u16::try_from(head.len()).unwrap_or(u16::MAX);
        let [top, middle, bottom] =
            Layout::vertical([Length(height), Fill(1), Length(1)]).areas(area);
        screen.render_widget(Text::from_iter(head), top);
        screen.render_widget(Text::from(self.foot()), bottom);

        let title = match self.pane {
            Pane::Roles => "Roles ",
            Pane::Nodes => "Nodes ",
            Pane::Waiting => "Waiting claims ",
        };
        let lines = self.lines(frame, usize::from(area.width));
        let mut selectable = lines
            .iter()
            .enumerate()
            .filter(|(_, line)| line.subject.is_some());
        let selected = selectable.nth(self.selected).map(|(row, _)| row);
        let list = List::new(lines.iter().map(|line| line.text.as_str()))
            .block(Block::new().borders(Borders::TOP).title(title))
            .highlight_style(Style::new().reversed());
        let mut state = ListState::default().with_selected(selected);
        screen.render_stateful_widget(list, middle, &mut state);
    }

    fn foot(&self) -> String {
        if self.typing {
            return format!("/{}_", self.filter);
        }
        let filter = match self.filter.as_str() {
            "" => String::new(),
            filter => format!("   filter '{filter}'"),
        };
        format!("x exit  ? help  n nodes  q roles  j waiting  w why  / filter{filter}")
    }
}

/// Shows the live view until `x`.
///
/// # Errors
/// A permanent error from the leader, or a terminal failure.
pub(super) async fn run(client: &Client, pause: Duration) -> Outcome {
    let mut frame = fetch(client).await?;
    let failed = |error: std::io::Error| CliError::file("use", Path::new("the terminal"), &error);
    // Registered first, so that none of them ends the process with the terminal in raw mode.
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    let mut quit = signal(SignalKind::quit()).map_err(failed)?;
    let _restore = RestoreTerminal;
    let mut terminal = ratatui::try_init().map_err(failed)?;
    let mut events = events();
    let mut view = View::default();
    // Requests run concurrently with input, so that a master that hangs cannot block `x`.
    let mut refreshing = Box::pin(refresh(client, pause));
    let mut explaining = Box::pin(explain(client, None));
    loop {
        terminal
            .draw(|screen| view.render(&frame, screen))
            .map_err(failed)?;
        tokio::select! {
            refreshed = &mut refreshing => {
                refreshing = Box::pin(refresh(client, pause));
                match refreshed {
                    Ok(new) => (frame, view.error) = (new, String::new()),
                    Err(error) if error.is_transient() => view.error = error.message,
                    Err(error) => return Err(error),
                }
            }
            text = &mut explaining => {
                explaining = Box::pin(explain(client, None));
                view.overlay = Some(text);
            }
            _ = interrupt.recv() => return Ok(()),
            _ = terminate.recv() => return Ok(()),
            _ = hangup.recv() => return Ok(()),
            _ = quit.recv() => return Ok(()),
            event = events.recv() => {
                let Some(event) = event else { return Ok(()) };
                // A resize only needs the redraw.
                let Event::Key(key) = event else { continue };
                let Some(key) = key_code(key) else { return Ok(()) };
                match view.press(key, &frame) {
                    Action::Draw => {}
                    Action::Exit => return Ok(()),
                    Action::Why(subject) => explaining = Box::pin(explain(client, Some(subject))),
                }
            }
        }
    }
}

async fn refresh(client: &Client, pause: Duration) -> Outcome<Frame> {
    tokio::time::sleep(pause).await;
    fetch(client).await
}

/// The text of `mete why` for a subject. Without one it never returns.
async fn explain(client: &Client, subject: Option<Subject>) -> String {
    let Some((kind, name)) = subject else {
        return std::future::pending().await;
    };
    let kind = match kind {
        "node" => Kind::Node,
        "role" => Kind::Role,
        _ => Kind::Claim,
    };
    why::explanation(client, kind, &name)
        .await
        .unwrap_or_else(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use mete_proto::admin::v1::Role;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    /// The screen's lines, each in quotes.
    fn rendered(view: &View, frame: &Frame, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("in memory");
        terminal
            .draw(|screen| view.render(frame, screen))
            .expect("in memory");
        terminal.backend().to_string()
    }

    fn frame() -> Frame {
        let role = |path: &str| Role {
            path: path.to_owned(),
            ..Role::default()
        };
        Frame {
            roles: vec![role("batch"), role("ml"), role("service")],
            ..Frame::default()
        }
    }

    #[test]
    fn keys_select_and_explain() {
        let (mut view, frame) = (View::default(), frame());
        assert_eq!(view.press(KeyCode::Down, &frame), Action::Draw);
        assert_eq!(
            view.press(KeyCode::Char('w'), &frame),
            Action::Why(("role", "ml".to_owned()))
        );
        for _ in 0..9 {
            view.press(KeyCode::Down, &frame);
        }
        assert_eq!(view.selected, 2, "not below the last line");
        view.press(KeyCode::Char('n'), &frame);
        assert_eq!((view.pane, view.selected), (Pane::Nodes, 0));
        assert_eq!(
            view.press(KeyCode::Char('w'), &frame),
            Action::Draw,
            "no node"
        );
        assert_eq!(view.press(KeyCode::Char('x'), &frame), Action::Exit);
    }

    #[test]
    fn edits_filter() {
        let (mut view, frame) = (View::default(), frame());
        for key in [
            KeyCode::Char('/'),
            KeyCode::Char('m'),
            KeyCode::Char('x'),
            KeyCode::Backspace,
        ] {
            view.press(key, &frame);
        }
        view.press(KeyCode::Enter, &frame);
        let text = rendered(&view, &frame, 80, 24);
        assert!(text.contains("ml") && !text.contains("service"), "{text}");
        view.press(KeyCode::Esc, &frame);
        assert!(rendered(&view, &frame, 80, 24).contains("service"));
    }

    #[test]
    fn selection_stays_visible() {
        let mut frame = frame();
        frame.roles = (0..200)
            .map(|number| Role {
                path: format!("role-{number:03}"),
                ..Role::default()
            })
            .collect();
        let mut view = View::default();
        for _ in 0..150 {
            view.press(KeyCode::Down, &frame);
        }
        let text = rendered(&view, &frame, 40, 12);
        let lines: Vec<&str> = text.lines().map(|line| line.trim_matches('"')).collect();
        assert_eq!(lines.len(), 12);
        assert!(text.contains("role-150"), "{text}");
        assert!(lines[11].starts_with("x exit"), "{text}");
        for line in lines {
            assert!(line.chars().count() <= 40, "{line}");
        }
    }

    #[test]
    fn fits_eighty_columns() {
        let (mut view, frame) = (View::default(), frame());
        assert!(rendered(&view, &frame, 80, 24).contains("LIMIT  WAITING"));
        view.overlay = Some(format!("{}wants 10000", "word ".repeat(15)));
        assert!(rendered(&view, &frame, 80, 24).contains("10000"));
    }

    #[test]
    fn strips_control_characters() {
        let (mut view, mut frame) = (View::default(), frame());
        frame.roles[0].path = "a\u{1b}[2Jb".to_owned();
        assert!(!rendered(&view, &frame, 80, 24).contains('\u{1b}'));
        view.overlay = Some("a\u{1b}[2Jb".to_owned());
        assert!(!rendered(&view, &frame, 80, 24).contains('\u{1b}'));
    }

    #[test]
    fn only_control_c_is_handled() {
        let control = |c| key_code(KeyEvent::new(KeyCode::Char(c), KeyModifiers::CONTROL));
        assert_eq!((control('c'), control('x')), (None, Some(KeyCode::Null)));
    }
}
