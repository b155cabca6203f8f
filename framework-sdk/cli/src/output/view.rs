//! Views: the typed values that commands print. JSON, YAML and the schema are derived from them.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::{Style, print_checked};
use crate::error::Outcome;

/// The name of the output schema, which every envelope carries.
pub const SCHEMA: &str = "mete.cli/v1";

/// Declares views: structs that derive `Serialize` and `JsonSchema`, each with a constructor `new`.
///
/// ```text
/// view! {
///     struct OfferView(offer: &OfferRow) as "Offer" | "OfferList" {
///         role: String,
///         ended: Time = Time(offer.ended_ms),
///     }
///     struct RemovedView as "Removed" { name: String, dry_run: bool }
/// }
/// ```
///
/// - The parameters are those of `new`. A field without a value is read from the field of the same
///   name in the first parameter, through [`FromField`].
/// - Without parameters, `new` takes the fields in order.
/// - `as` implements [`View`] with these envelope kinds.
/// - `where name = value;` before the body binds a local variable for the fields' values.
#[macro_export]
macro_rules! view {
    (@struct [$($meta:tt)*] $name:ident {
        $($(#[$attribute:meta])* $field:ident: $type:ty $(= $value:expr)?),* $(,)?
    }) => {
        #[allow(missing_docs, reason = "doc comments become part of the JSON schema")]
        #[derive(Clone, Debug, ::serde::Serialize, ::schemars::JsonSchema)]
        $($meta)*
        pub struct $name {
            $($(#[$attribute])* pub $field: $type,)*
        }
    };
    (@new $name:ident () [] { $($(#[$attribute:meta])* $field:ident: $type:ty),* $(,)? }) => {
        impl $name {
            /// Builds the view.
            pub fn new($($field: impl Into<$type>),*) -> Self {
                Self { $($field: $field.into(),)* }
            }
        }
    };
    (@new $name:ident ($source:ident: $($parameters:tt)*) [$($locals:tt)*] {
        $($(#[$attribute:meta])* $field:ident: $type:ty $(= $value:expr)?),* $(,)?
    }) => {
        impl $name {
            /// Builds the view.
            pub fn new($source: $($parameters)*) -> Self {
                $($locals)*
                Self { $($field: $crate::view!(@value $source $field $($value)?),)* }
            }
        }
    };
    (@value $source:ident $field:ident) => {
        $crate::output::view::FromField::from_field(&$source.$field)
    };
    (@value $source:ident $field:ident $value:expr) => {
        $value
    };
    ($(
        $(#[$meta:meta])*
        struct $name:ident $(($($parameters:tt)*))? $(as $($kind:literal)|+)?
        $(where $($local:ident = $init:expr;)+)?
        { $($fields:tt)* }
    )+) => {$(
        $crate::view!(@struct [$(#[$meta])*] $name { $($fields)* });
        $crate::view!(
            @new $name ($($($parameters)*)?) [$($(let $local = $init;)+)?] { $($fields)* }
        );
        $(impl $crate::output::View for $name {
            const KINDS: &'static [&'static str] = &[$($kind),+];
        })?
    )+};
}

/// An item of an envelope. Its `name` field is what `-o name` prints.
pub trait View: Serialize + JsonSchema {
    /// The envelope kinds that hold this view. [`View::print`] uses the first.
    const KINDS: &'static [&'static str];

    /// Prints `text` in the table formats, and otherwise this item in an envelope.
    ///
    /// # Errors
    /// `USAGE` for a field that the view does not have; stdout cannot be written.
    fn print(&self, style: &Style, revision: impl Into<Option<u64>>, text: &str) -> Outcome {
        self.print_checked(style, revision, text, "")
    }

    /// Like [`View::print`], with the reason why the item fails `--check`, if it does.
    ///
    /// # Errors
    /// As [`View::print`]; `CHECK_FAILED`.
    fn print_checked(
        &self,
        style: &Style,
        revision: impl Into<Option<u64>>,
        text: &str,
        problem: &str,
    ) -> Outcome {
        let kind = Self::KINDS.first().copied().unwrap_or_default();
        print_checked(style, kind, revision.into(), to_json(self), text, problem)
    }

    /// Like [`View::print`], as another of the view's kinds.
    ///
    /// # Errors
    /// As [`View::print`].
    fn print_as(
        &self,
        kind: &'static str,
        style: &Style,
        revision: impl Into<Option<u64>>,
        text: &str,
    ) -> Outcome {
        debug_assert!(Self::KINDS.contains(&kind), "{kind} is not declared");
        print_checked(style, kind, revision.into(), to_json(self), text, "")
    }
}

/// Converts a view to JSON. This cannot fail, because the keys of all maps in views are strings.
#[must_use]
pub fn to_json<V: Serialize + ?Sized>(view: &V) -> Value {
    serde_json::to_value(view).unwrap_or_default()
}

/// Returns the names of a view's fields.
pub(super) fn field_names<V: JsonSchema>() -> Vec<String> {
    let schema = V::json_schema(&mut SchemaGenerator::default()).to_value();
    let properties = schema["properties"].as_object().into_iter().flatten();
    properties.map(|(name, _)| name.clone()).collect()
}

/// Converts a field of a message to the type that a view declares for it.
pub trait FromField<S> {
    /// Converts the field.
    fn from_field(field: &S) -> Self;
}

impl<T: Clone> FromField<T> for T {
    fn from_field(field: &T) -> Self {
        field.clone()
    }
}

impl FromField<String> for Option<String> {
    fn from_field(field: &String) -> Self {
        non_empty(field)
    }
}

impl FromField<u64> for Option<u64> {
    fn from_field(field: &u64) -> Self {
        non_zero(*field)
    }
}

/// Returns the text, or `None` if it is empty.
#[must_use]
pub fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

/// Returns the number, or `None` if it is zero.
#[must_use]
pub fn non_zero(number: u64) -> Option<u64> {
    (number != 0).then_some(number)
}

/// Milliseconds since the Unix epoch, printed as RFC 3339 in UTC. Zero is printed as null.
#[derive(Clone, Copy, Debug)]
pub struct Time(pub u64);

impl Time {
    /// Formats the time; `None` if it is zero or out of range.
    #[must_use]
    pub fn text(self) -> Option<String> {
        let ms = i64::try_from(non_zero(self.0)?).ok()?;
        let stamp = jiff::Timestamp::from_millisecond(ms).ok()?;
        Some(format!("{stamp:.3}"))
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.text().serialize(serializer)
    }
}

impl JsonSchema for Time {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "Time".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": ["string", "null"], "format": "date-time" })
    }
}

/// A JSON object that keeps its keys in insertion order.
#[derive(Clone, Debug, Default)]
pub struct Ordered<V>(Vec<(String, V)>);

/// Numbers by name.
pub type Counts = Ordered<u64>;

impl<K: Into<String>, V> FromIterator<(K, V)> for Ordered<V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let entries = entries.into_iter();
        Self(entries.map(|(key, value)| (key.into(), value)).collect())
    }
}

impl<V: Serialize> Serialize for Ordered<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

impl<V: JsonSchema> JsonSchema for Ordered<V> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("Ordered_{}", V::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        std::collections::BTreeMap::<String, V>::json_schema(generator)
    }
}
