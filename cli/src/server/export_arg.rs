//! Parser for the gateway's `--export` argument.

use clap::ValueEnum as _;
use tidewater_base::config::{ModeName, TakeOverName};

/// `VOLUME[,program=NAME][,instance=ID][,mode=MODE][,take-over[=WHOM]]`. A volume whose name has a comma can only
/// be exported from a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExportArg {
    pub(crate) volume: String,
    pub(crate) program: Option<String>,
    pub(crate) instance: Option<String>,
    pub(crate) mode: Option<ModeName>,
    pub(crate) take_over: Option<TakeOverName>,
}

/// Syntax error in an `--export` argument.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadExport {
    /// The argument is empty or starts with a comma.
    #[error("the export must start with a volume name")]
    NoVolume,
    /// Unknown option after a comma.
    #[error(
        "{word:?} is not one of program=NAME, instance=ID, mode=MODE, take-over, take-over=WHOM"
    )]
    Unknown { word: String },
    /// A mode is not known.
    #[error("{mode:?} is not one of exclusive, shared, read-only")]
    Mode { mode: String },
    /// Unknown take-over policy.
    #[error("{whom:?} is not one of never, own, any")]
    TakeOver { whom: String },
}

impl std::str::FromStr for ExportArg {
    type Err = BadExport;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut words = text.split(',');
        let volume = words.next().filter(|volume| !volume.is_empty()).ok_or(BadExport::NoVolume)?;
        let mut export = Self { volume: volume.to_owned(), ..Self::default() };
        for word in words.map(str::trim) {
            match word.split_once('=') {
                Some(("program", name)) => export.program = Some(name.to_owned()),
                Some(("instance", id)) => export.instance = Some(id.to_owned()),
                Some(("mode", mode)) => {
                    let known = ModeName::from_str(mode, true);
                    let unknown = |_| BadExport::Mode { mode: mode.to_owned() };
                    export.mode = Some(known.map_err(unknown)?);
                }
                Some(("take-over", whom)) => {
                    let known = TakeOverName::from_str(whom, true);
                    let unknown = |_| BadExport::TakeOver { whom: whom.to_owned() };
                    export.take_over = Some(known.map_err(unknown)?);
                }
                None if word == "take-over" => export.take_over = Some(TakeOverName::Any),
                Some(_) | None => return Err(BadExport::Unknown { word: word.to_owned() }),
            }
        }
        Ok(export)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_names_its_own_program_instance_and_mode() {
        let plain = "prod/db-01".parse::<ExportArg>().expect("valid");
        assert_eq!(plain, ExportArg { volume: "prod/db-01".to_owned(), ..ExportArg::default() });
        let full = "v,program=web,instance=2,mode=read-only,take-over".parse::<ExportArg>();
        let wanted = ExportArg {
            volume: "v".to_owned(),
            program: Some("web".to_owned()),
            instance: Some("2".to_owned()),
            mode: Some(ModeName::ReadOnly),
            take_over: Some(TakeOverName::Any),
        };
        assert_eq!(full, Ok(wanted));
        let own = "v,take-over=own".parse::<ExportArg>().map(|export| export.take_over);
        assert_eq!(own, Ok(Some(TakeOverName::Own)));
        for (text, wrong) in [
            ("", BadExport::NoVolume),
            (",program=x", BadExport::NoVolume),
            ("v,programm=x", BadExport::Unknown { word: "programm=x".to_owned() }),
            ("v,takeover", BadExport::Unknown { word: "takeover".to_owned() }),
            ("v,take-over=me", BadExport::TakeOver { whom: "me".to_owned() }),
            ("v,mode=alone", BadExport::Mode { mode: "alone".to_owned() }),
        ] {
            assert_eq!(text.parse::<ExportArg>(), Err(wrong), "{text}");
        }
    }
}
