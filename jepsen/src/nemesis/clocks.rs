//! Wall-clock jumps and skew, injected by preloading libfaketime.
//!
//! The library rereads a control file on every wall-clock query. Monotonic clocks and the lease clock
//! (`CLOCK_BOOTTIME`, read by a direct system call) are unaffected.

use std::{
    collections::BTreeMap,
    fmt, fs,
    io::{self, Read as _, Seek as _, SeekFrom},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rustix::net::sockopt::set_socket_linger;
use tidewater_launcher::wait_until;
use tidewater_proto::atomic_file::{self, Options};

use crate::net::Place;

/// Where Debian's package puts the library: in a directory of the machine's architecture.
const LIBRARIES: &str = "/usr/lib";
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// Log filter that makes a process log each aborted metrics request. The line's timestamp reveals its wall
/// clock.
pub(crate) const CLOCK_PROBE_FILTER: &str = "tidewater_cli::metrics::http=debug";
/// Text of the log line for an aborted metrics request.
const PROBE_MESSAGE: &str = "metrics client disconnected";
/// Time allowed for the log line to appear.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Seconds of a day.
const DAY_S: f64 = 86_400.0;
/// Tolerance when comparing a log timestamp with real time.
const OFF_MIN_S: f64 = 0.001;

/// Offset and rate of a faked wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clock {
    /// Offset from real time, in seconds.
    pub off_s: i32,
    /// Rate relative to real time, in thousandths. 0 leaves the rate unchanged.
    pub rate_thousandths: u32,
}

/// A clock for each process of the cluster, and one for all clients.
pub(crate) struct Clocks {
    library: PathBuf,
    files: BTreeMap<Place, PathBuf>,
}

/// A process's environment, or a part of it.
pub(crate) type Variables = Vec<(String, String)>;

/// Locates libfaketime.
///
/// # Errors
///
/// Returns a description of the missing prerequisite.
pub fn can_jump() -> Result<PathBuf, String> {
    let directories = fs::read_dir(LIBRARIES).map_err(|error| error.to_string())?;
    let mut places = directories.flatten().map(|entry| entry.path().join(LIBRARY));
    places
        .find(|path| path.exists())
        .ok_or_else(|| format!("no {LIBRARY} below {LIBRARIES}; `make test` installs faketime"))
}

impl fmt::Display for Clock {
    /// Formats the clock in libfaketime's syntax.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:+}", self.off_s)?;
        match self.rate_thousandths {
            0 => Ok(()),
            rate => write!(f, " x{}.{:03}", rate / 1000, rate % 1000),
        }
    }
}

impl Clocks {
    /// Creates a control file under `directory` for each place, set to real time.
    pub(crate) fn create(
        directory: &Path,
        places: impl IntoIterator<Item = Place>,
    ) -> io::Result<Self> {
        let library = can_jump().map_err(io::Error::other)?;
        let file = |place| match place {
            Place::Seat(daemon) => directory.join(format!("clock-{daemon}")),
            Place::Clients => directory.join("clock-clients"),
        };
        let files = places.into_iter().map(|place| (place, file(place)));
        let clocks = Self { library, files: files.collect() };
        clocks.heal()?;
        Ok(clocks)
    }

    /// Environment variables that give a process the clock of `place`. Empty if it has none.
    pub(crate) fn variables(&self, place: Place) -> Variables {
        let Some(path) = self.files.get(&place) else { return Vec::new() };
        [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", path.display().to_string()),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            ("NO_FAKE_STAT", "1".to_owned()),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .to_vec()
    }

    /// Sets the clock of a place.
    pub(crate) fn set(&self, place: Place, clock: Clock) -> io::Result<()> {
        let Some(path) = self.files.get(&place) else { return Ok(()) };
        // Replace the file atomically, because the library may read it at any time.
        let options = Options { sync: false, ..Options::default() };
        atomic_file::replace(path, format!("{clock}\n"), options)
    }

    /// Resets every clock to real time.
    pub(crate) fn heal(&self) -> io::Result<()> {
        self.files.keys().try_for_each(|place| self.set(*place, Clock::default()))
    }
}

/// Whether a provoked log line shows a wrong wall clock. False if the process logs nothing.
pub(crate) fn is_wrong(metrics: SocketAddr, log: &Path) -> bool {
    let before = SystemTime::now();
    let logged = line_of_now(metrics, log).ok().and_then(|line| logged_second(&line));
    let from = second_of_day(before);
    let until = second_of_day(SystemTime::now());
    logged.is_some_and(|logged| is_outside(logged, from, until))
}

/// Makes a process log a line.
fn line_of_now(metrics: SocketAddr, log: &Path) -> io::Result<String> {
    let mut log = fs::File::open(log)?;
    log.seek(SeekFrom::End(0))?;
    let client = TcpStream::connect_timeout(&metrics, PROBE_TIMEOUT)?;
    // Force a reset, because an orderly close is not logged.
    set_socket_linger(&client, Some(Duration::ZERO))?;
    drop(client);
    let mut output = String::new();
    let logged = wait_until("a timestamped log line", PROBE_TIMEOUT, || {
        log.read_to_string(&mut output).map_err(|error| error.to_string())?;
        let line = output.lines().find(|line| line.contains(PROBE_MESSAGE));
        line.map(str::to_owned).ok_or_else(|| output.clone())
    });
    logged.map_err(io::Error::other)
}

fn second_of_day(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64() % DAY_S
}

/// The second of the day that a line of a log begins with.
fn logged_second(line: &str) -> Option<f64> {
    let (time, _) = line.split_once('T')?.1.split_once('Z')?;
    let mut parts = time.split(':').map(|part| part.parse::<f64>().ok());
    Some(parts.next()?? * 3600.0 + parts.next()?? * 60.0 + parts.next()??)
}

/// Whether `logged` is outside `from..=until`. All are seconds of the day, and the range may span midnight.
fn is_outside(logged: f64, from: f64, until: f64) -> bool {
    let after = |time: f64| (time - from + OFF_MIN_S).rem_euclid(DAY_S);
    after(logged) > after(until) + OFF_MIN_S
}

#[cfg(test)]
mod tests {
    use std::{process::Command, time::UNIX_EPOCH};

    use tidewater_launcher::Daemon;

    use super::*;

    /// Seconds since 1970, as `date` sees them.
    fn date(clocks: &Clocks, place: Place) -> i64 {
        let variables = clocks.variables(place);
        let output = Command::new("date").arg("+%s").envs(variables).output().expect("date runs");
        let text = String::from_utf8(output.stdout).expect("text");
        text.trim().parse().unwrap_or_else(|_| panic!("{text:?}"))
    }

    #[test]
    fn a_program_sees_its_clock_jump_and_others_do_not() {
        if let Err(why) = can_jump() {
            tidewater_proto::testing::skip(&why);
            return;
        }
        let directory = tempfile::tempdir().expect("a directory");
        let a = Place::Seat(Daemon::Meta(0));
        let b = Place::Clients;
        let clocks = Clocks::create(directory.path(), [a, b]).expect("clocks");
        let off = |place| {
            let now = UNIX_EPOCH.elapsed().expect("after 1970").as_secs().cast_signed();
            date(&clocks, place) - now
        };
        for jump in [3600, -3600] {
            clocks.set(a, Clock { off_s: jump, rate_thousandths: 0 }).expect("set");
            assert!((off(a) - i64::from(jump)).abs() <= 2);
            assert!(off(b).abs() <= 2);
        }
        clocks.heal().expect("right again");
        assert!(off(a).abs() <= 2);
    }

    #[test]
    fn a_log_line_shows_whether_its_writers_clock_is_right() {
        let logged =
            |time| logged_second(&format!("2026-12-17T{time}Z DEBUG x: T")).expect("a time");
        let from = logged("23:59:59.990000");
        let until = logged("00:00:00.020000");
        for right in ["23:59:59.990000", "00:00:00.000001", "00:00:00.020000"] {
            assert!(!is_outside(logged(right), from, until), "{right}");
        }
        for wrong in ["23:59:59.900000", "00:00:00.100000", "01:00:00.000000", "22:59:59.990000"] {
            assert!(is_outside(logged(wrong), from, until), "{wrong}");
        }
        assert_eq!(logged_second("error: storage failed"), None);
    }

    #[test]
    fn clocks_are_written_as_the_library_reads_them() {
        let text = |off_s, rate_thousandths| Clock { off_s, rate_thousandths }.to_string();
        assert_eq!(text(0, 0), "+0");
        assert_eq!(text(-3600, 0), "-3600");
        assert_eq!(text(0, 1050), "+0 x1.050");
    }
}
