#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The JSON body of a webhook's request.

use serde_json::{Value, json};
use tidewater_proto::units::counted;

use crate::{
    diagnosis::Finding,
    state::webhooks::{Event, Notification, Topic},
};

/// `dropped` counts the notifications before `batch` that a full queue has discarded.
pub(crate) fn body(cluster: &str, batch: &[(u64, &Notification)], dropped: u64) -> String {
    let mut lines = vec![format!("Tidewater cluster {}", literal(cluster))];
    if dropped > 0 {
        let count = counted(dropped, "earlier notification");
        lines.push(format!("Dropped {count}; run `tidewater health` for the current findings."));
    }
    lines.extend(batch.iter().map(|(_, notification)| line(notification)));
    let notifications: Value = batch.iter().map(|&(id, one)| fields(id, one)).collect();
    let text = lines.join("\n");
    json!({ "text": text, "cluster": cluster, "dropped": dropped, "notifications": notifications })
        .to_string()
}

fn fields(id: u64, notification: &Notification) -> Value {
    let Notification { event, time_ms, topic, message } = notification;
    let present = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let finding = Finding::from_code(&topic.code).filter(|_| *event == Event::Raised);
    json!({
        "id": id,
        "event": event.name(),
        "timeMs": time_ms,
        "code": present(&topic.code),
        "severity": present(&topic.severity),
        "subject": present(&topic.subject),
        "host": present(&topic.host),
        "message": present(message),
        "remedy": finding.map(Finding::remedy),
    })
}

fn line(notification: &Notification) -> String {
    let Topic { code, severity, subject, host } = &notification.topic;
    let mut words = vec![match notification.event {
        Event::Raised => format!("{} {code}", severity.to_uppercase()),
        Event::Cleared => format!("CLEARED {code}"),
        Event::Failover => "FAILOVER".to_owned(),
        Event::Test => "TEST".to_owned(),
    }];
    if !subject.is_empty() {
        words.push(literal(subject));
    } else if !code.is_empty() {
        words.push("(further findings)".to_owned());
    }
    if !host.is_empty() {
        words.push(format!("on host {}", literal(host)));
    }
    match notification.message.as_str() {
        "" => words.join(" "),
        message => format!("{}: {}", words.join(" "), literal(message)),
    }
}

/// Puts users' text in a code span, in which chat services apply no formatting.
///
/// Slack and Mattermost have no escape in common, and both translate `<!channel>` even in a span. Characters that could
/// end the span, or start a mention or a link, are therefore replaced by similar ones.
fn literal(text: &str) -> String {
    let mut span = String::from('`');
    let mut previous = ' ';
    for c in text.chars() {
        span.push(match c {
            '`' => '\'',
            '<' => '‹',
            '>' => '›',
            // `db@monday` mentions nobody, and stays fit to be copied.
            '@' if !previous.is_ascii_alphanumeric() => '＠',
            '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => ' ',
            _ if c.is_control() => ' ',
            _ => c,
        });
        previous = c;
    }
    span.push('`');
    span
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn raised(subject: &str, host: &str, message: &str) -> Notification {
        let topic = Topic {
            code: "NODE_DOWN".to_owned(),
            severity: "warning".to_owned(),
            subject: subject.to_owned(),
            host: host.to_owned(),
        };
        Notification { event: Event::Raised, time_ms: 7, topic, message: message.to_owned() }
    }

    fn parsed(notification: &Notification, dropped: u64) -> Value {
        serde_json::from_str(&body("c1", &[(4, notification)], dropped)).expect("JSON")
    }

    #[test]
    fn the_text_has_a_line_for_each_notification_and_counts_the_dropped_ones() {
        let body = parsed(&raised("s3", "node3", "it has stopped"), 3);
        let expected = "Tidewater cluster `c1`\n\
            Dropped 3 earlier notifications; run `tidewater health` for the current findings.\n\
            WARNING NODE_DOWN `s3` on host `node3`: `it has stopped`";
        assert_eq!(body["text"], expected);
        assert_eq!(body["notifications"][0]["remedy"], Finding::NodeDown.remedy());
    }

    proptest! {
        #[test]
        fn users_text_stays_inside_its_span_and_is_exact_in_the_fields(
            text in "(`|<!channel>|<@U1>|@here|\\[a\\]\\(b\\)|\\*|\n|\r| |\\.|é){1,8}"
        ) {
            let body = parsed(&raised(&text, &text, &text), 0);
            prop_assert_eq!(&body["notifications"][0]["subject"], &text);
            let shown = body["text"].as_str().expect("text");
            let outside: Vec<_> = shown.split('`').step_by(2).collect();
            prop_assert_eq!(outside, ["Tidewater cluster ", "\nWARNING NODE_DOWN ", " on host ", ": ", ""]);
            prop_assert_eq!(shown.matches(['\n', '\r', '<', '>']).count(), 1);
            for (at, _) in shown.match_indices('@') {
                prop_assert!(shown[..at].ends_with(|c: char| c.is_ascii_alphanumeric()), "{}", shown);
            }
        }
    }
}
