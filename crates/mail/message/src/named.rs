//! Text and number conversions for enums that appear in JSON and on the command line.

/// The text is not the name of any variant.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text:?} is not {kind}; use one of {}", names.join(", "))]
pub struct UnknownName {
    text: String,
    kind: &'static str,
    names: &'static [&'static str],
}

/// Returns the index of `text` in `names`, ignoring case, hyphens and underscores.
///
/// # Errors
/// No name matches. `kind` describes the enum in the error, such as "a reason class".
pub fn position(
    text: &str,
    kind: &'static str,
    names: &'static [&'static str],
) -> Result<usize, UnknownName> {
    let normalize = |name: &str| name.trim().replace(['-', '_'], "").to_ascii_lowercase();
    let wanted = normalize(text);
    let index = names.iter().position(|name| normalize(name) == wanted);
    index.ok_or_else(|| UnknownName {
        text: text.to_owned(),
        kind,
        names,
    })
}

/// Implements `ALL`, `as_str`, `from_number`, `Display` and `FromStr` for an enum. List the
/// variants in the order of their discriminants, which start at 1.
#[macro_export]
macro_rules! named_enum {
    ($type:ident, $kind:literal, $($variant:ident => $name:literal,)*) => {
        impl $type {
            /// Every variant, in the order of their numbers.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// Returns the name used in JSON and on the command line.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns the variant with this number.
            pub fn from_number(number: u32) -> Option<Self> {
                Self::ALL.get(number.checked_sub(1)? as usize).copied()
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl std::str::FromStr for $type {
            type Err = $crate::named::UnknownName;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                $crate::named::position(text, $kind, &[$($name),*]).map(|index| Self::ALL[index])
            }
        }
    };
}
