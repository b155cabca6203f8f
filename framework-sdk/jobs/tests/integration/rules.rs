//! Tests of signal names.

use mete_jobs::submit::rules::*;
use mete_sdk::model::Span;

#[test]
fn signals_have_names_and_numbers() {
    for text in ["USR1", "sigusr1", "10"] {
        assert_eq!(signal_number(text), Ok(10));
    }
    assert_eq!(signal_number("TERM"), Ok(15));
    assert_eq!(signal_number("SYS"), Ok(31));
    for bad in ["", "0", "65", "USR9"] {
        assert!(signal_number(bad).is_err(), "{bad}");
    }
    let ahead: SignalAhead = "USR2@5m".parse().expect("a signal");
    assert_eq!((ahead.signal, ahead.before), (12, Span::minutes(5)));
    assert!("USR2@soon".parse::<SignalAhead>().is_err());
}
