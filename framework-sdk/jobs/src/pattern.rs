//! Fills file name patterns such as `%x-%j.out`. A width pads a number with zeros: `%4a`.

/// What `%a` gives outside an array.
const NO_INDEX: u32 = u32::MAX - 1;

const MAX_WIDTH: usize = 10;

/// The values that a pattern can name.
#[derive(Clone, Copy, Debug, Default)]
pub struct Names<'a> {
    /// The number of the job or array.
    pub job: u64,
    /// The numeric id of the job or array element.
    pub id: u64,
    /// The array index.
    pub index: Option<u32>,
    /// `None` for the batch script.
    pub step: Option<u32>,
    /// How often the job has been restarted.
    pub restarts: u32,
    /// The job's name.
    pub name: &'a str,
    /// The job's owner.
    pub user: &'a str,
    /// The node's name.
    pub node: &'a str,
    /// The node's position in the job.
    pub node_id: usize,
    /// The task's rank.
    pub task: usize,
}

impl Names<'_> {
    /// Fills a pattern as Slurm does. A backslash anywhere turns the replacements off.
    #[must_use]
    pub fn fill(&self, pattern: &str) -> String {
        if pattern.contains('\\') {
            let parts = pattern.split("\\\\").map(|part| part.replace('\\', ""));
            return parts.collect::<Vec<_>>().join("\\");
        }
        expand(pattern, |letter, width| self.value(letter, width))
    }

    /// Fills a pattern for a job that has no Slurm request, in which `%a` is always `index` and
    /// `%j` never uses an element's own id.
    #[must_use]
    pub fn fill_native(&self, pattern: &str, index: u32) -> String {
        let needs_index = self.index.is_some() && !pattern.contains("%a");
        expand(pattern, |letter, width| match letter {
            'j' if needs_index => Some(format!("{:0width$}_{index}", self.job)),
            'j' => self.value('A', width),
            'a' => Some(format!("{index:0width$}")),
            _ => self.value(letter, width),
        })
    }

    fn value(&self, letter: char, width: usize) -> Option<String> {
        let number = |number: u64| format!("{number:0width$}");
        let index = u64::from(self.index.unwrap_or(NO_INDEX));
        Some(match (letter, self.step) {
            ('A', _) => number(self.job),
            ('a', _) => number(index),
            ('b', _) => number(index % 10),
            ('J', Some(step)) => format!("{}.{step}", number(self.id)),
            ('j' | 'J', _) => number(self.id),
            ('s', Some(step)) => number(step.into()),
            ('s', None) => "batch".to_owned(),
            ('r', _) => number(self.restarts.into()),
            ('n', _) => number(self.node_id as u64),
            ('t', _) => number(self.task as u64),
            ('N', _) => self.node.to_owned(),
            ('u', _) => self.user.to_owned(),
            ('x', _) => self.name.to_owned(),
            ('%', _) => "%".to_owned(),
            _ => return None,
        })
    }
}

fn expand(pattern: &str, value: impl Fn(char, usize) -> Option<String>) -> String {
    let (mut path, mut letters) = (String::new(), pattern.chars().peekable());
    while let Some(letter) = letters.next() {
        if letter != '%' {
            path.push(letter);
            continue;
        }
        let digits = std::iter::from_fn(|| letters.next_if(char::is_ascii_digit)?.to_digit(10));
        let width = digits.fold(0, |width, digit| {
            (width * 10 + digit as usize).min(MAX_WIDTH)
        });
        let letter = letters.next().unwrap_or('%');
        path += &value(letter, width).unwrap_or_else(|| format!("%{letter}"));
    }
    path
}
