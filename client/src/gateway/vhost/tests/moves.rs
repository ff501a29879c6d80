//! Guests that continue in another front end, and the mark that prevents it.

use futures::FutureExt as _;
use tokio::time::sleep;

use super::{
    A_WHILE,
    driver::{Driver, FEATURES, USED, settle, shared_file},
    run, scripted, scripted_disk, stale_disk,
};
use crate::{
    error::Kind,
    gateway::vhost::{
        block::{READ, WRITE},
        connection::Ended,
        device::LOGS_WRITES,
        message::kind,
    },
};

/// Continues with the same memory but without the in-flight record. Returns whether the guest may run.
async fn arrives(mut driver: Driver) -> bool {
    let device = scripted(None);
    driver.inflight = None;
    driver.reconnect(scripted_disk(&device), FEATURES).await;
    driver.submit(9, WRITE, 9, &[9; 512], 0);
    driver.send(kind::GET_STATUS, &[], None);
    settle().await;
    let has_reply = driver.receive().now_or_never().is_some();
    assert_eq!(device.done.borrow().is_empty(), !has_reply);
    has_reply
}

#[test]
fn a_migrated_guest_runs_only_if_its_device_has_stopped() {
    run(async {
        for has_stopped in [false, true] {
            let mut driver = Driver::start(scripted_disk(&scripted(None)), 0).await;
            driver.call(kind::SET_LOG_BASE, &[32, 0], Some(shared_file(32).0)).await;
            driver.call(kind::SET_FEATURES, &[FEATURES | LOGS_WRITES], None).await;
            driver.submit(0, READ, 0, &[], 512);
            assert_eq!(driver.answers().await, [(0, 0)]);
            if has_stopped {
                driver.call(kind::GET_VRING_BASE, &[0], None).await;
            }
            assert_eq!(arrives(driver).await, has_stopped);
        }
    });
}

#[test]
fn a_guest_is_refused_while_a_request_has_been_overtaken() {
    run(async {
        for has_caught_up in [false, true] {
            let device = scripted(Some(Kind::NoSpace));
            let mut driver = Driver::start(scripted_disk(&device), 0).await;
            driver.submit(0, WRITE, 0, &[1; 512], 0);
            driver.submit(1, READ, 1, &[], 512);
            assert_eq!(driver.answers().await, [(1, 0)]);
            if has_caught_up {
                device.failure.set(None);
                sleep(A_WHILE).await;
            }
            assert_eq!(arrives(driver).await, has_caught_up);
        }
    });
}

#[test]
fn a_guest_is_refused_after_a_failed_flush() {
    run(async {
        let mut driver = Driver::start(stale_disk(), 0).await;
        driver.call(kind::GET_VRING_BASE, &[0], None).await;
        assert!(!arrives(driver).await);
    });
}

#[test]
fn only_a_guest_that_ignores_the_answers_to_its_backlog_is_reconnected() {
    run(async {
        for is_paused in [false, true] {
            let mut driver = Driver::start(scripted_disk(&scripted(Some(Kind::NoSpace))), 0).await;
            driver.submit(0, READ, 0, &[], 512);
            driver.reconnect(scripted_disk(&scripted(None)), FEATURES).await;
            if !is_paused {
                assert_eq!(driver.answers().await, [(0, 0)]);
            }
            sleep(A_WHILE).await;
            assert_eq!(driver.read(USED, 4), [0, 0, 1, 0]);
            assert_eq!(driver.back_end.is_finished(), is_paused);
            if is_paused {
                assert!(matches!(driver.back_end.await, Ok(Ended::Reconnecting)));
            }
        }
    });
}
