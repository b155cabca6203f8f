//! Renders the panes of `mete top` as ASCII text.

use mete_cli::claims::Waiting;
use mete_cli::output::display;
use mete_model::quota::Kind as Counted;
use mete_proto::admin::v1::{GetStatusResponse, Node, Role, RoleNumbers};
use mete_proto::types::v1 as types;

use super::Frame;
use crate::cli::quota::bar;

/// Cells per line of the node map in plain output.
const STRIP: usize = 60;

/// Cells of a role's bar, without its end.
const BAR: usize = 28;

/// A node's cell, from free to fully granted.
const SHADES: [char; 6] = ['.', ':', '-', '=', '+', '#'];

/// The panes of the view.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pane {
    /// The roles.
    #[default]
    Roles,
    /// One cell for each node, and the nodes below.
    Nodes,
    /// Waiting claims, grouped by reason.
    Waiting,
}

/// The object on a line, as the kind and name that `mete why` takes.
pub(super) type Subject = (&'static str, String);

/// A line of a pane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Line {
    pub(super) text: String,
    pub(super) subject: Option<Subject>,
}

impl From<String> for Line {
    /// A line that cannot be selected.
    fn from(text: String) -> Self {
        Self {
            text,
            subject: None,
        }
    }
}

/// The cells of a line of a table.
type Cells<const N: usize> = ([String; N], Option<Subject>);

/// Aligns cells under `header`, in which `>` marks the columns of numbers. The column `optional`
/// is left out if the table is wider than `width`.
fn table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = Cells<N>>,
    optional: usize,
    width: usize,
) -> Vec<Line> {
    let titles = header.map(|title| title.trim_start_matches('>').to_owned());
    let rows: Vec<Cells<N>> = std::iter::once((titles, None)).chain(rows).collect();
    let mut widths = [0; N];
    for (cells, _) in &rows {
        for (max, cell) in widths.iter_mut().zip(cells) {
            *max = cell.chars().count().max(*max);
        }
    }
    let fits = widths.iter().sum::<usize>() + 2 * (N - 1) <= width;
    let line = |(cells, subject): Cells<N>| {
        let columns = cells.iter().zip(widths).zip(header).enumerate();
        let cells: Vec<String> = columns
            .filter(|(column, _)| fits || *column != optional)
            .map(|(_, ((cell, width), title))| match title.starts_with('>') {
                true => format!("{cell:>width$}"),
                false => format!("{cell:<width$}"),
            })
            .collect();
        let text = cells.join("  ");
        Line { text, subject }
    };
    rows.into_iter().map(line).collect()
}

/// Renders all panes, for non-interactive output.
pub(super) fn plain(frame: &Frame, wide: bool) -> String {
    let mut text = head(&frame.status).join("\n") + "\n";
    let mut part = |lines: Vec<Line>| {
        text.push('\n');
        for line in lines {
            text.push_str(line.text.trim_end());
            text.push('\n');
        }
    };
    part(roles(
        &frame.roles,
        &frame.status.total.clone().unwrap_or_default(),
        usize::MAX,
    ));
    part(strip(frame, STRIP));
    if wide {
        part(nodes(&frame.nodes, usize::MAX));
    }
    part(waiting(frame, usize::MAX));
    text
}

/// The header: totals and granted amounts.
pub(super) fn head(status: &GetStatusResponse) -> Vec<String> {
    let total = status.total.clone().unwrap_or_default();
    let granted = status.granted.clone().unwrap_or_default();
    let counts = |counts: Vec<(&String, u64)>| {
        let words: Vec<String> = counts
            .into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(word, count)| format!("{count} {word}"))
            .collect();
        if words.is_empty() {
            "none".to_owned()
        } else {
            words.join(", ")
        }
    };
    let mut nodes: Vec<(&String, u64)> = status
        .nodes
        .iter()
        .map(|(state, count)| (state, u64::from(*count)))
        .collect();
    nodes.sort();
    let mut tasks: Vec<(&String, u64)> = status.tasks.iter().map(|(p, c)| (p, *c)).collect();
    tasks.sort();
    let bar = |name: &str, used: u64, all: u64, shown: String| {
        format!("{name:<8} {}  {shown} granted", display::bar(used, all))
    };
    let mut lines = vec![
        format!(
            "mete {}   revision {}   leader {} (term {})   {} offers open",
            status.version, status.revision, status.leader_address, status.term, status.offers_open
        ),
        format!("nodes    {}   tasks {}", counts(nodes), counts(tasks)),
        bar(
            "cpu",
            granted.cpu_milli,
            total.cpu_milli,
            display::cpu_of(granted.cpu_milli, total.cpu_milli),
        ),
        bar(
            "memory",
            granted.memory_bytes,
            total.memory_bytes,
            display::memory_of(granted.memory_bytes, total.memory_bytes),
        ),
    ];
    let used = display::by_class(&granted);
    for (class, all) in display::by_class(&total) {
        let used = used.get(&class).copied().unwrap_or(0);
        lines.push(bar(&class, used, all, display::cpu_of(used, all)));
    }
    lines
}

/// The role's figures for its dominant resource, and the cluster's capacity of it.
fn dominant<'a>(role: &'a Role, total: &types::Resources) -> Option<(&'a RoleNumbers, u64)> {
    let devices = display::by_class(total);
    let all = |kind: &str| match kind {
        "cpu" => total.cpu_milli,
        "mem" => total.memory_bytes,
        "disk" => total.disk_bytes,
        other => {
            let class = other.strip_prefix("dev/").unwrap_or(other);
            let below = format!("{class}/");
            let within = devices.iter();
            let within = within.filter(|(it, _)| *it == class || it.starts_with(&below));
            within.fold(0, |sum, (_, count)| u64::saturating_add(sum, *count))
        }
    };
    let part = |numbers: &RoleNumbers| {
        let has = u128::from(numbers.used.max(numbers.guarantee));
        has.saturating_mul(1_000_000) / u128::from(all(&numbers.kind).max(1))
    };
    // Ties go to the first kind.
    let numbers = role.numbers.iter().rev().max_by_key(|it| part(it))?;
    Some((numbers, all(&numbers.kind)))
}

/// One line per role, showing its dominant resource.
pub(super) fn roles(roles: &[Role], total: &types::Resources, width: usize) -> Vec<Line> {
    let header = [
        "ROLE",
        bar::MARKS,
        "KIND",
        ">GUARANTEE",
        ">USED",
        ">BORROWED",
        ">LENT",
        ">LIMIT",
        ">WAITING",
    ];
    let rows = roles.iter().map(|role| {
        let found = dominant(role, total);
        let (numbers, all) = found.map_or_else(Default::default, |(it, all)| (it.clone(), all));
        let kind = numbers.kind.parse::<Counted>().ok();
        // The KIND column shows the unit.
        let number = |amount: u64| {
            let text = kind.as_ref().map(|kind| kind.amount(amount));
            let text = text.unwrap_or_default();
            let bare = text.rsplit_once(' ').map(|(number, _)| number.to_owned());
            bare.unwrap_or_else(|| "-".to_owned())
        };
        let cells = [
            role.path.clone(),
            bar::bar(&numbers, all, BAR),
            numbers.kind.trim_start_matches("dev/").to_owned(),
            number(numbers.guarantee),
            number(numbers.used),
            number(numbers.borrowed),
            number(numbers.lent),
            numbers.limit.map_or_else(|| "-".to_owned(), number),
            role.waiting.to_string(),
        ];
        (cells, Some(("role", role.path.clone())))
    });
    table(header, rows, 1, width)
}

/// The larger of a node's granted CPU and memory percentages.
pub(super) fn granted_percent(node: &Node) -> u64 {
    let total = node.total.clone().unwrap_or_default();
    let granted = node.granted.clone().unwrap_or_default();
    let percent = |used: u64, all: u64| used.saturating_mul(100).checked_div(all).unwrap_or(0);
    percent(granted.cpu_milli, total.cpu_milli)
        .max(percent(granted.memory_bytes, total.memory_bytes))
        .min(100)
}

fn cell(node: &Node) -> char {
    match node.state.as_str() {
        "ready" => {
            let steps = u64::try_from(SHADES.len() - 1).unwrap_or(1);
            let at = granted_percent(node).saturating_mul(steps).div_ceil(100);
            SHADES
                .get(usize::try_from(at).unwrap_or(0))
                .copied()
                .unwrap_or('#')
        }
        "gone" => ' ',
        "recovering" => 'r',
        "deactivated" | "draining" | "drained" => 'd',
        _ => '!',
    }
}

/// One cell per node: a shade for the granted share, or a letter if the node is not ready.
pub(super) fn strip(frame: &Frame, width: usize) -> Vec<Line> {
    if frame.nodes.is_empty() {
        let text = match frame.nodes_not_listed {
            0 => "NODES  none".to_owned(),
            count => format!("NODES  {count}: too many to draw; see the totals above"),
        };
        return vec![Line::from(text)];
    }
    let mut lines = vec![Line::from(
        "NODES  . free to # full, r recovering, d deactivated or drained, ! unreachable".to_owned(),
    )];
    let cells: Vec<char> = frame.nodes.iter().map(cell).collect();
    let rows = cells.chunks(width.max(1));
    lines.extend(rows.map(|row| Line::from(String::from_iter(row))));
    lines
}

/// One line per node.
pub(super) fn nodes(nodes: &[Node], width: usize) -> Vec<Line> {
    let header = ["NODE", "STATE", "GRANTED", ">CPU", ">MEMORY", ">TASKS"];
    let rows = nodes.iter().map(|node| {
        let total = node.total.clone().unwrap_or_default();
        let granted = node.granted.clone().unwrap_or_default();
        let cells = [
            node.name.clone(),
            node.state.clone(),
            display::bar(granted_percent(node), 100),
            display::cpu_of(granted.cpu_milli, total.cpu_milli),
            display::memory_of(granted.memory_bytes, total.memory_bytes),
            node.tasks.to_string(),
        ];
        (cells, Some(("node", node.name.clone())))
    });
    table(header, rows, 2, width)
}

/// One line per waiting reason.
pub(super) fn waiting(frame: &Frame, width: usize) -> Vec<Line> {
    if frame.waiting.is_empty() {
        return vec![Line::from("WAITING  nothing".to_owned())];
    }
    let header = [
        "WAITING FOR",
        ">CLAIMS",
        ">TASKS",
        "EXAMPLE CLAIM",
        "EXAMPLE DETAIL",
    ];
    let rows = frame.waiting.iter().map(|group: &Waiting| {
        let cells = [
            group.reason.clone(),
            group.claims.to_string(),
            group.tasks.to_string(),
            group.example.clone(),
            group.detail.clone(),
        ];
        (cells, Some(("claim", group.example.clone())))
    });
    // Half a detail can mislead, and `w` shows all of it.
    let mut lines = table(header, rows, 4, width);
    if frame.claims_not_read {
        lines.push(Line::from(
            "the list of claims is truncated; to see all: mete framework show NAME".to_owned(),
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_shows_dominant_resource() {
        let numbers = |kind: &str, guarantee, used| RoleNumbers {
            kind: kind.to_owned(),
            guarantee,
            used,
            ..RoleNumbers::default()
        };
        let role = Role {
            path: "ml".to_owned(),
            numbers: vec![numbers("cpu", 0, 2000), numbers("dev/gpu", 4000, 2000)],
            ..Role::default()
        };
        let share = types::DeviceShare {
            class: "gpu/a100".to_owned(),
            milli: 8000,
            ..types::DeviceShare::default()
        };
        let total = types::Resources {
            cpu_milli: 64_000,
            devices: vec![share],
            ..types::Resources::default()
        };
        let lines = roles(&[role], &total, usize::MAX);
        let words: Vec<&str> = lines[1].text.split_whitespace().collect();
        assert_eq!(
            words,
            ["ml", "#######.......", "gpu", "4", "2", "0", "0", "-", "0"]
        );
    }

    fn node(name: &str, state: &str, granted: u64) -> Node {
        let resources = |cpu_milli| {
            Some(types::Resources {
                cpu_milli,
                ..types::Resources::default()
            })
        };
        Node {
            name: name.to_owned(),
            state: state.to_owned(),
            total: resources(1000),
            granted: resources(granted),
            ..Node::default()
        }
    }

    #[test]
    fn cell_shade_shows_utilization() {
        let frame = Frame {
            nodes: vec![
                node("a", "ready", 0),
                node("b", "ready", 500),
                node("c", "ready", 1000),
                node("d", "unreachable", 0),
            ],
            ..Frame::default()
        };
        let lines = strip(&frame, 3);
        let rows: Vec<&str> = lines.iter().map(|line| line.text.as_str()).collect();
        assert_eq!(rows[1..], [".=#", "!"]);
    }

    #[test]
    fn plain_frame_has_no_escapes() {
        let frame = Frame {
            nodes: vec![node("a", "ready", 0)],
            waiting: vec![Waiting {
                reason: "NO_CAPACITY".to_owned(),
                claims: 2,
                tasks: 30,
                example: "batch/train-1".to_owned(),
                detail: "wants 8 cpu".to_owned(),
            }],
            ..Frame::default()
        };
        let text = plain(&frame, true);
        for part in ["ROLE", "NODES", "NODE ", "NO_CAPACITY", "batch/train-1"] {
            assert!(text.contains(part), "{part} in {text}");
        }
        assert!(!text.contains('\u{1b}'), "{text}");
    }
}
