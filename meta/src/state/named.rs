//! Enums whose variants have names in listings and messages.

/// Declares an enum as `Variant = "name"`, with a method `name` and the list `NAMES`. The names do not affect its stored
/// form, but those that appear in events are part of the state hash (INV-META).
macro_rules! named {
    (
        $(#[$attribute:meta])*
        $visibility:vis enum $enum:ident { $($(#[$doc:meta])* $variant:ident = $name:literal,)+ }
    ) => {
        $(#[$attribute])*
        $visibility enum $enum {
            $($(#[$doc])* $variant,)+
        }

        impl $enum {
            #[allow(dead_code, reason = "only some enums list their names")]
            $visibility const NAMES: &'static [&'static str] = &[$($name),+];

            $visibility fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }
    };
}
pub(crate) use named;
