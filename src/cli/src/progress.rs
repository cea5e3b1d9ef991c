//! A progress bar for slow operations, shown only on a terminal.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Delay before the bar appears, so that quick operations show none.
const SHOW_DELAY: Duration = Duration::from_secs(2);

/// Minimum progress between updates, to limit clock reads.
const STEP_BYTES: u64 = 1 << 20;

pub struct Progress {
    bar: ProgressBar,
    start: Instant,
    visible: bool,
    next: u64,
    step: u64,
    /// Running total of [`Progress::add`].
    done: u64,
}

impl Progress {
    /// Creates a bar that counts bytes.
    pub fn new(label: &'static str) -> Progress {
        let style = "{msg} [{bar:40}] {bytes}/{total_bytes} {bytes_per_sec}, {eta} left";
        Progress::styled(label, style, STEP_BYTES)
    }

    /// Creates a bar that counts keys.
    pub fn for_keys(label: &'static str) -> Progress {
        Progress::styled(label, "{msg} [{bar:40}] {human_pos}/{human_len} keys, {eta} left", 1)
    }

    fn styled(label: &'static str, style: &str, step: u64) -> Progress {
        let style = ProgressStyle::with_template(style);
        let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::hidden())
            .with_message(label);
        if let Ok(style) = style {
            bar.set_style(style.progress_chars("=> "));
        }
        Progress { bar, start: Instant::now(), visible: false, next: 0, step, done: 0 }
    }

    /// Advances the position by `delta`.
    pub fn add(&mut self, delta: u64, total: u64) {
        self.done += delta;
        self.set(self.done, total);
    }

    /// Prints to standard output, above the bar.
    pub fn print(&self, text: &str) {
        self.bar.suspend(|| crate::print(text));
    }

    /// Sets the position. Cheap to call often: small advances are skipped.
    pub fn set(&mut self, done: u64, total: u64) {
        if done < self.next {
            return;
        }
        self.next = done + self.step;
        if !self.visible && self.start.elapsed() >= SHOW_DELAY {
            // Draws nothing if stderr is not a terminal.
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
            self.visible = true;
        }
        self.bar.set_length(total.max(done));
        self.bar.set_position(done);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
