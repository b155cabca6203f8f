//! Collects all validation errors of a message, each with its field path.

use std::fmt;

/// Maximum errors kept per message. The rest are only counted.
pub const MOST_FAULTS: usize = 256;

/// One invalid field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Its path as on the wire, for example `upsert[2].shape.cpu_milli`.
    pub field: String,
    /// What is wrong with it, and what is permitted.
    pub fault: String,
}

/// All validation errors of one message, in reading order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    list: Vec<Fault>,
    more: usize,
}

impl Faults {
    /// An empty list.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records an error in the field at `at`.
    pub fn add(&mut self, at: At<'_>, fault: impl fmt::Display) {
        if self.list.len() < MOST_FAULTS {
            self.list.push(Fault {
                field: at.to_string(),
                fault: fault.to_string(),
            });
        } else {
            self.more = self.more.saturating_add(1);
        }
    }

    /// Whether nothing is wrong.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The faults, at most [`MOST_FAULTS`].
    #[must_use]
    pub fn list(&self) -> &[Fault] {
        &self.list
    }

    /// How many faults there are beyond the list.
    #[must_use]
    pub fn more(&self) -> usize {
        self.more
    }

    /// `value` if nothing is wrong.
    ///
    /// # Errors
    /// The faults themselves.
    pub fn finish<T>(self, value: Option<T>) -> Result<T, Self> {
        match value {
            Some(value) if self.is_empty() => Ok(value),
            Some(_) | None => {
                let mut faults = self;
                // A reader failed without recording an error. That is a bug, but the caller needs
                // an error.
                if faults.is_empty() {
                    faults.add(
                        At::ROOT,
                        "validation failed without a reason; this is a bug",
                    );
                }
                Err(faults)
            }
        }
    }
}

impl fmt::Display for Faults {
    /// `upsert[0].role: …; upsert[1].count: …`, and how many more.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.list.iter().enumerate() {
            if index > 0 {
                f.write_str("; ")?;
            }
            if fault.field.is_empty() {
                f.write_str(&fault.fault)?;
            } else {
                write!(f, "{}: {}", fault.field, fault.fault)?;
            }
        }
        if self.more > 0 {
            write!(f, "; and {} more", self.more)?;
        }
        Ok(())
    }
}

impl std::error::Error for Faults {}

/// Runs a reader and turns its value or recorded errors into a `Result`.
///
/// # Errors
/// All errors that `read` recorded.
pub fn whole<T>(read: impl FnOnce(&mut Faults) -> Option<T>) -> Result<T, Faults> {
    let mut faults = Faults::new();
    let value = read(&mut faults);
    faults.finish(value)
}

/// A field path. It allocates nothing until an error is recorded.
#[derive(Clone, Copy, Debug)]
pub struct At<'a> {
    parent: Option<&'a At<'a>>,
    step: Step<'a>,
}

#[derive(Clone, Copy, Debug)]
enum Step<'a> {
    Root,
    Field(&'a str),
    Index(usize),
    Key(&'a str),
}

impl<'a> At<'a> {
    /// The message itself.
    pub const ROOT: At<'static> = At {
        parent: None,
        step: Step::Root,
    };

    /// A field of the outermost message.
    #[must_use]
    pub fn root(name: &'a str) -> Self {
        Self {
            parent: None,
            step: Step::Field(name),
        }
    }

    /// A field of this message.
    #[must_use]
    pub fn field(&'a self, name: &'a str) -> Self {
        Self {
            parent: Some(self),
            step: Step::Field(name),
        }
    }

    /// An item of this list.
    #[must_use]
    pub fn index(&'a self, index: usize) -> Self {
        Self {
            parent: Some(self),
            step: Step::Index(index),
        }
    }

    /// An entry of this map.
    #[must_use]
    pub fn key(&'a self, key: &'a str) -> Self {
        Self {
            parent: Some(self),
            step: Step::Key(key),
        }
    }
}

impl fmt::Display for At<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut is_nested = false;
        if let Some(parent) = self.parent {
            parent.fmt(f)?;
            is_nested = !matches!(parent.step, Step::Root);
        }
        match self.step {
            Step::Root => Ok(()),
            Step::Field(name) if is_nested => write!(f, ".{name}"),
            Step::Field(name) => f.write_str(name),
            Step::Index(index) => write!(f, "[{index}]"),
            // The sender chooses the key, so truncate it to bound the response.
            Step::Key(key) => write!(f, "[{:?}]", key.chars().take(64).collect::<String>()),
        }
    }
}
