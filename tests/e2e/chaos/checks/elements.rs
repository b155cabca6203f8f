//! Checks that every array element runs exactly once and ends once, with its command's outcome.

use mete_proto::batch::v1::JobState;

/// An element as batch reports it, and its output.
#[derive(Clone, Debug)]
pub(crate) struct Element {
    pub(crate) index: u32,
    pub(crate) state: JobState,
    /// The exit code.
    pub(crate) code: Option<u32>,
    pub(crate) reason: String,
    /// One line with the index and attempt for each run.
    pub(crate) output: String,
}

/// Failures that the injected faults excuse.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tolerance {
    /// A node's disk was full, so an element may have failed before it started.
    pub(crate) full_disk: bool,
}

/// The exit code of an element's command.
pub(crate) fn code_of(index: u32) -> u32 {
    index % 3
}

/// Checks the elements of an array that has ended.
pub(crate) fn check(count: u32, elements: &[Element], tolerance: Tolerance) -> Result<(), String> {
    let mut indices: Vec<u32> = elements.iter().map(|element| element.index).collect();
    indices.sort_unstable();
    if !indices.iter().copied().eq(0..count) {
        return Err(format!("{count} elements were submitted: {indices:?}"));
    }
    elements
        .iter()
        .try_for_each(|element| check_one(element, tolerance))
}

fn check_one(element: &Element, tolerance: Tolerance) -> Result<(), String> {
    let runs = element.output.lines().count();
    if runs > 1 {
        return Err(format!("it ran {runs} times: {element:?}"));
    }
    if runs == 0 {
        let never_began = element.state == JobState::Failed && element.reason == "PREPARE_FAILED";
        if never_began && tolerance.full_disk {
            return Ok(());
        }
        return Err(format!("it is over and never ran: {element:?}"));
    }
    if !element.output.starts_with(&format!("{} ", element.index)) {
        return Err(format!("that was written by another one: {element:?}"));
    }
    let wanted = match code_of(element.index) {
        0 => JobState::Completed,
        _ => JobState::Failed,
    };
    let is_right = element.state == wanted && element.code == Some(code_of(element.index));
    if is_right {
        Ok(())
    } else {
        Err(format!("its command ended otherwise: {element:?}"))
    }
}

fn good(index: u32) -> Element {
    let code = code_of(index);
    Element {
        index,
        state: if code == 0 {
            JobState::Completed
        } else {
            JobState::Failed
        },
        code: Some(code),
        reason: String::new(),
        output: format!("{index} 1\n"),
    }
}

#[test]
fn accepts_single_runs() {
    assert_eq!(
        check(3, &[good(0), good(2), good(1)], Tolerance::default()),
        Ok(())
    );
    let mut again = good(1);
    again.output = "1 2\n".to_owned();
    assert_eq!(
        check(2, &[good(0), again], Tolerance::default()),
        Ok(()),
        "its first did not begin"
    );
}

#[test]
fn detects_lost_duplicate_and_wrong_results() {
    let tolerance = Tolerance { full_disk: true };
    type Break = fn(&mut Element);
    let breaks: [(Break, &str); 5] = [
        (|element| element.output.push_str("1 2\n"), "ran 2 times"),
        (|element| element.output.clear(), "never ran"),
        (|element| element.code = Some(0), "otherwise"),
        (|element| element.state = JobState::Completed, "otherwise"),
        (|element| element.output = "0 1\n".to_owned(), "another one"),
    ];
    for (broken, why) in breaks {
        let mut element = good(1);
        broken(&mut element);
        let error = check(2, &[good(0), element], tolerance).expect_err(why);
        assert!(error.contains(why), "{error}");
    }
    assert!(check(2, &[good(0)], tolerance).is_err(), "one is missing");
    assert!(
        check(1, &[good(0), good(0)], tolerance).is_err(),
        "one is there twice"
    );
}

#[test]
fn prepare_failure_needs_full_disk() {
    let mut element = good(0);
    element.state = JobState::Failed;
    element.reason = "PREPARE_FAILED".to_owned();
    element.output.clear();
    let elements = [element];
    assert_eq!(check(1, &elements, Tolerance { full_disk: true }), Ok(()));
    assert!(check(1, &elements, Tolerance::default()).is_err());
}
