//! Deserializers that accept common variations of a value.

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, IntoDeserializer as _},
};
pub(super) use tidewater_proto::units::text;

/// Reads an enum with lower-case variant names in any letter case.
pub(super) fn any_case<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    from: D,
) -> Result<T, D::Error> {
    T::deserialize(String::deserialize(from)?.to_lowercase().into_deserializer())
}

/// [`any_case`] for an optional key.
pub(super) fn some_any_case<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    from: D,
) -> Result<Option<T>, D::Error> {
    any_case(from).map(Some)
}

/// [`text`] for an optional key.
pub(super) fn some_text<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    text(from).map(Some)
}
