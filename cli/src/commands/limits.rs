//! The flags for the table of per-volume settings, and the output of those settings.

use std::{fmt, time::Duration};

use clap::{Arg, ArgMatches, Command};
use serde::{Serialize, Serializer};
use tidewater_proto::{
    limits::BURST_DEFAULT_MS,
    rpc::{self, LimitChange, LimitSetting},
    settings::{Definition, Value},
};

use crate::units::{ByteSize, Span};

/// The settings that the output combines into one phrase. It lists every other setting separately.
const RATE_LIMITS: [LimitSetting; 3] =
    [LimitSetting::Iops, LimitSetting::Bandwidth, LimitSetting::Burst];

/// One command-line flag for each volume setting. A command that includes them must define the clap argument group "setting".
#[derive(Debug)]
pub(crate) struct LimitArgs {
    changes: Vec<LimitChange>,
}

impl clap::Args for LimitArgs {
    fn augment_args(command: Command) -> Command {
        command.args(LimitSetting::ALL.iter().map(|&setting| {
            let definition = setting.definition();
            Arg::new(definition.flag)
                .long(definition.flag)
                .value_name(definition.value_name)
                .help(definition.help)
                .group("setting")
                // Negative numbers reach the parser, which explains the range.
                .allow_negative_numbers(true)
                .value_parser(move |text: &str| setting.parse(text))
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for LimitArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given =
            |setting: &LimitSetting| matches.get_one::<LimitChange>(setting.definition().flag);
        Ok(Self { changes: LimitSetting::ALL.iter().filter_map(given).copied().collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for change in Self::from_arg_matches(matches)?.changes {
            self.changes.retain(|earlier| earlier.setting != change.setting);
            self.changes.push(change);
        }
        Ok(())
    }
}

impl LimitArgs {
    pub(super) fn changes(&self) -> Vec<LimitChange> {
        self.changes.clone()
    }

    /// Warns if these flags gave `volume` a burst that has no effect.
    pub(super) fn warn_of_idle_burst(&self, volume: &rpc::Volume) {
        let burst = self.changes.iter().find(|change| change.setting() == LimitSetting::Burst);
        let sets_burst = burst.is_some_and(|burst| burst.value.is_some());
        if sets_burst && !volume.limits.is_some_and(|limits| limits.is_limited()) {
            eprintln!("warning: --burst has no effect without --iops-limit or --bandwidth-limit");
        }
    }
}

/// A volume's settings, with the defaults filled in.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LimitsView {
    iops: Option<u64>,
    bytes_per_second: Option<u64>,
    burst_seconds: f64,
    #[serde(flatten)]
    others: OtherSettings,
    /// The part of the last two seconds in which requests waited for a limit.
    throttled_ratio: Option<f64>,
    /// The total over the open attachments.
    throttled_seconds: Option<f64>,
}

impl LimitsView {
    /// Returns `None` if the volume has no setting.
    pub(super) fn of(volume: &rpc::Volume) -> Option<Self> {
        let limits = volume.limits?;
        let rpc::VolumeLimits { iops, bytes_per_second, burst_ms, .. } = limits;
        Some(Self {
            iops,
            bytes_per_second,
            burst_seconds: burst_ms.unwrap_or(BURST_DEFAULT_MS) as f64 / 1e3,
            others: OtherSettings(limits),
            throttled_ratio: volume.throttling.map(|throttling| throttling.ratio),
            throttled_seconds: volume.throttling.map(|throttling| throttling.total_ms as f64 / 1e3),
        })
    }
}

impl fmt::Display for LimitsView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = [
            self.iops.map(|iops| format!("{iops} IOPS")),
            self.bytes_per_second.map(|bytes| format!("{}/s", ByteSize(bytes))),
        ];
        let limits: Vec<_> = limits.into_iter().flatten().collect();
        if limits.is_empty() {
            return write!(f, "no limits{}", self.others);
        }
        let burst = Span(Duration::from_millis((self.burst_seconds * 1e3).round() as u64));
        write!(f, "limited to {}, with a burst of {burst}{}", limits.join(" and "), self.others)?;
        if let Some((ratio, seconds)) = self.throttled_ratio.zip(self.throttled_seconds) {
            let percent = ratio * 100.0;
            write!(
                f,
                "\nthrottled {percent:.0}% of the time now, and for {seconds:.1}s in its open attachments"
            )?;
        }
        Ok(())
    }
}

/// The settings outside [`RATE_LIMITS`]. As text, each follows a semicolon.
struct OtherSettings(rpc::VolumeLimits);

impl OtherSettings {
    fn values(&self) -> impl Iterator<Item = (&'static Definition, Option<Value>)> {
        let others = LimitSetting::ALL.iter().filter(|setting| !RATE_LIMITS.contains(setting));
        others.map(|&setting| (setting.definition(), self.0.effective(setting)))
    }
}

impl Serialize for OtherSettings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer
            .collect_map(self.values().map(|(definition, value)| (definition.parameter, value)))
    }
}

impl fmt::Display for OtherSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.values()
            .filter_map(|(definition, value)| Some(definition.summarize(value?)))
            .try_for_each(|summary| write!(f, "; {summary}"))
    }
}

#[cfg(test)]
mod tests {
    use clap::{ArgGroup, Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn only_the_given_flags_become_changes() {
        let command = Command::new("set").group(ArgGroup::new("setting").multiple(true));
        let words = ["set", "--weight", "default", "--iops-limit", "5k"];
        let matches = LimitArgs::augment_args(command).try_get_matches_from(words).unwrap();
        assert_eq!(
            LimitArgs::from_arg_matches(&matches).unwrap().changes(),
            [LimitSetting::Iops.change(Some(5_000)), LimitSetting::Weight.change(None)]
        );
    }

    #[test]
    fn the_output_includes_the_defaults() {
        let limits = Some(rpc::VolumeLimits { iops: Some(5), ..Default::default() });
        let view = LimitsView::of(&rpc::Volume { limits, ..Default::default() }).unwrap();
        let text = view.to_string();
        assert!(text.starts_with("limited to 5 IOPS, with a burst of 100ms; weight 100"), "{text}");
        let json = serde_json::to_string(&view).unwrap();
        let released = r#"{"iops":5,"bytesPerSecond":null,"burstSeconds":0.1,"weight":100,"#;
        assert!(json.starts_with(released), "{json}");
    }
}
