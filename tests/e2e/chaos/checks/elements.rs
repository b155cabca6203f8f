//! Checks that every array element runs exactly once and ends once, with its command's outcome.

use mete_proto::batch::v1::JobState;

/// What is known of one element.
#[derive(Clone, Debug)]
pub(crate) struct Element {
    /// Its index.
    pub(crate) index: u32,
    /// How it is, as batch says it.
    pub(crate) state: JobState,
    /// Exit code, as batch says it.
    pub(crate) code: Option<u32>,
    /// Why, as batch says it.
    pub(crate) reason: String,
    /// What its command has written: a line with index and attempt for each run.
    pub(crate) written: String,
}

/// What may have happened.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct May {
    /// A node's disk was full: an element may have ended without having begun.
    pub(crate) lack_disk: bool,
}

/// The code with which the command of an element ends.
pub(crate) fn code_of(index: u32) -> u32 {
    index % 3
}

/// Judges the elements of an array that is over.
pub(crate) fn check(count: u32, elements: &[Element], may: May) -> Result<(), String> {
    let mut indices: Vec<u32> = elements.iter().map(|element| element.index).collect();
    indices.sort_unstable();
    if !indices.iter().copied().eq(0..count) {
        return Err(format!("{count} elements were submitted: {indices:?}"));
    }
    elements.iter().try_for_each(|element| one(element, may))
}

fn one(element: &Element, may: May) -> Result<(), String> {
    let runs = element.written.lines().count();
    if runs > 1 {
        return Err(format!("it ran {runs} times: {element:?}"));
    }
    if runs == 0 {
        let never_began = element.state == JobState::Failed && element.reason == "PREPARE_FAILED";
        if never_began && may.lack_disk {
            return Ok(());
        }
        return Err(format!("it is over and never ran: {element:?}"));
    }
    if !element.written.starts_with(&format!("{} ", element.index)) {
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
        written: format!("{index} 1\n"),
    }
}

#[test]
fn elements_that_ran_and_ended_once_are_right() {
    assert_eq!(
        check(3, &[good(0), good(2), good(1)], May::default()),
        Ok(())
    );
    let mut again = good(1);
    again.written = "1 2\n".to_owned();
    assert_eq!(
        check(2, &[good(0), again], May::default()),
        Ok(()),
        "its first did not begin"
    );
}

#[test]
fn an_element_that_is_lost_doubled_or_misreported_is_seen() {
    let may = May { lack_disk: true };
    type Break = fn(&mut Element);
    let breaks: [(Break, &str); 5] = [
        (|element| element.written.push_str("1 2\n"), "ran 2 times"),
        (|element| element.written.clear(), "never ran"),
        (|element| element.code = Some(0), "otherwise"),
        (|element| element.state = JobState::Completed, "otherwise"),
        (
            |element| element.written = "0 1\n".to_owned(),
            "another one",
        ),
    ];
    for (broken, why) in breaks {
        let mut element = good(1);
        broken(&mut element);
        let said = check(2, &[good(0), element], may).expect_err(why);
        assert!(said.contains(why), "{said}");
    }
    assert!(check(2, &[good(0)], may).is_err(), "one is missing");
    assert!(
        check(1, &[good(0), good(0)], may).is_err(),
        "one is there twice"
    );
}

#[test]
fn an_element_without_room_to_begin_is_right_only_when_a_disk_was_full() {
    let mut element = good(0);
    element.state = JobState::Failed;
    element.reason = "PREPARE_FAILED".to_owned();
    element.written.clear();
    let elements = [element];
    assert_eq!(check(1, &elements, May { lack_disk: true }), Ok(()));
    assert!(check(1, &elements, May::default()).is_err());
}
