//! Tests of matching, defaults and validation.
