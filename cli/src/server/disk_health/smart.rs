//! Interprets the JSON output of `smartctl`, from release 7.0 on. Its exit status is a bit mask, and is not used.

use serde_json::Value;

use super::Record;

/// The options that produce every field that is read here. A disk in standby is not woken.
pub(super) const OPTIONS: [&str; 6] =
    ["--json", "--nocheck=standby", "--info", "--health", "--attributes", "--log=error"];

/// How long a disk counts as failing after its count of uncorrectable errors has grown.
const GROWTH_SECONDS: u64 = 7 * 86_400;
const LABEL_CHARS_MAX: usize = 64;

/// The bits of an `NVMe` critical warning that concern the disk itself. The temperature's bit does not.
const NVME_WARNINGS: [(u64, &str); 4] = [
    (0x01, "the disk is short of spare blocks"),
    (0x04, "the disk reports degraded reliability"),
    (0x08, "the disk has become read-only"),
    (0x10, "the disk's protection against power loss has failed"),
];

/// Makes a disk's text fit for display. Returns `None` if nothing remains.
pub(super) fn label(text: &str) -> Option<String> {
    let printable = text.trim().chars().filter(|c| !c.is_control());
    Some(printable.take(LABEL_CHARS_MAX).collect::<String>()).filter(|text| !text.is_empty())
}

/// The model and the serial number.
pub(super) fn labels(output: &Value) -> (Option<String>, Option<String>) {
    let text = |key: &str| label(output[key].as_str()?);
    (text("model_name").or_else(|| text("scsi_model_name")), text("serial_number"))
}

/// Updates the health in `record`, unless the disk has reported none.
pub(super) fn assess(record: &mut Record, output: &Value, now: u64) {
    record.wear_percent = wear_percent(output).or(record.wear_percent);
    let passed = output["smart_status"]["passed"].as_bool();
    let errors = uncorrectable_errors(output);
    if passed.is_none() && errors.is_none() {
        return;
    }
    if errors.zip(record.uncorrectable_errors).is_some_and(|(new, old)| new > old) {
        record.errors_grew_at = Some(now);
    }
    record.uncorrectable_errors = errors.or(record.uncorrectable_errors);
    record.assessed_at = Some(now);

    let verdict = match output["smart_status"]["nvme"]["value"].as_u64() {
        Some(bits) => NVME_WARNINGS.iter().find(|(bit, _)| bits & bit != 0).map(|(_, text)| *text),
        None => (passed == Some(false)).then_some("the disk has failed its self-assessment"),
    };
    let has_grown = record.errors_grew_at.is_some_and(|at| now.saturating_sub(at) < GROWTH_SECONDS);
    let growth = record.uncorrectable_errors.filter(|_| has_grown);
    record.failing = verdict.map(str::to_owned).or_else(|| {
        Some(format!("the disk's count of uncorrectable errors has grown to {}", growth?))
    });
}

/// The ATA attributes, each with its name.
fn attributes(output: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let table = output["ata_smart_attributes"]["table"].as_array().into_iter().flatten();
    table.filter_map(|attribute| Some((attribute["name"].as_str()?, attribute)))
}

/// Only recent releases have `endurance_used`. The normalised value of an ATA attribute counts down from 100.
fn wear_percent(output: &Value) -> Option<u32> {
    const COUNTDOWNS: [&str; 4] = [
        "SSD_Life_Left",
        "Wear_Leveling_Count",
        "Media_Wearout_Indicator",
        "Percent_Lifetime_Remain",
    ];
    let direct = [
        &output["endurance_used"]["current_percent"],
        &output["nvme_smart_health_information_log"]["percentage_used"],
        &output["scsi_percentage_used_endurance_indicator"],
    ];
    let percent = direct.into_iter().find_map(Value::as_u64).or_else(|| {
        let (_, attribute) = attributes(output).find(|(name, _)| COUNTDOWNS.contains(name))?;
        Some(100_u64.saturating_sub(attribute["value"].as_u64()?))
    });
    u32::try_from(percent?).ok()
}

fn uncorrectable_errors(output: &Value) -> Option<u64> {
    let nvme = &output["nvme_smart_health_information_log"]["media_errors"];
    let scsi = ["read", "write", "verify"]
        .map(|work| &output["scsi_error_counter_log"][work]["total_uncorrected_errors"]);
    // Some vendors count other things, such as the data read, under these ids.
    let ata = attributes(output).filter(|(name, attribute)| {
        matches!(attribute["id"].as_u64(), Some(187 | 198)) && name.contains("Unc")
    });
    let counts = ata.map(|(_, attribute)| &attribute["raw"]["value"]).chain(scsi).chain([nvme]);
    counts.filter_map(Value::as_u64).reduce(u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn assessed(outputs: &[Value]) -> Record {
        let mut record = Record::default();
        for (now, output) in (0..).zip(outputs) {
            assess(&mut record, output, now);
        }
        record
    }

    fn nvme(warning: u64, errors: u64) -> Value {
        json!({
            "smart_status": { "passed": warning == 0, "nvme": { "value": warning } },
            "nvme_smart_health_information_log": { "percentage_used": 7, "media_errors": errors },
        })
    }

    fn ata(passed: bool, name_of_198: &str, raw: u64) -> Value {
        json!({
            "smart_status": { "passed": passed },
            "ata_smart_attributes": { "table": [
                { "id": 177, "name": "Wear_Leveling_Count", "value": 88, "raw": { "value": 301 } },
                { "id": 198, "name": name_of_198, "value": 100, "raw": { "value": raw } },
            ] },
        })
    }

    fn scsi(errors: u64) -> Value {
        json!({
            "smart_status": { "passed": true },
            "scsi_percentage_used_endurance_indicator": 3,
            "scsi_error_counter_log": { "write": { "total_uncorrected_errors": errors } },
        })
    }

    #[test]
    fn a_hot_disk_is_not_failing_but_other_warnings_and_a_failed_assessment_are() {
        for (warning, is_failing) in [(0, false), (2, false), (1, true), (6, true), (8, true)] {
            let record = assessed(&[nvme(warning, 0)]);
            assert_eq!((record.failing.is_some(), record.wear_percent), (is_failing, Some(7)));
        }
        let record = assessed(&[ata(false, "Offline_Uncorrectable", 0)]);
        assert_eq!((record.failing.is_some(), record.wear_percent), (true, Some(12)));
    }

    #[test]
    fn only_a_growing_count_of_uncorrectable_errors_is_failing() {
        let disks: [fn(u64) -> Value; 3] =
            [|errors| nvme(0, errors), |errors| ata(true, "Offline_Uncorrectable", errors), scsi];
        for disk in disks {
            assert_eq!(assessed(&[disk(5), disk(5)]).failing, None);
            let mut record = assessed(&[disk(5), disk(6), disk(6)]);
            assert!(record.failing.as_ref().is_some_and(|why| why.ends_with("grown to 6")));
            assess(&mut record, &disk(6), 1 + GROWTH_SECONDS);
            assert_eq!(record.failing, None);
        }
        let reads = [5, 6].map(|gib| ata(true, "Host_Reads_GiB", gib));
        assert_eq!(assessed(&reads).failing, None);
    }

    #[test]
    fn output_without_health_changes_nothing() {
        let standby = json!({ "smartctl": { "exit_status": 2 } });
        for output in [standby, Value::Null, json!([]), json!({ "smart_status": "x" })] {
            assert_eq!(assessed(&[nvme(4, 0), output.clone()]), assessed(&[nvme(4, 0)]));
            assert_eq!(assessed(&[output]), Record::default());
        }
    }
}
