//! The PIT (Intel 8254). The counts of its three channels are computed from the guest's TSC, converted to nanoseconds.

/// State of one channel, matching KVM's `kvm_pit_channel_state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of KVM's struct")]
pub struct PitChannelState {
    pub count: u32,
    pub latched_count: u16,
    pub count_latched: u8,
    pub status_latched: u8,
    pub status: u8,
    pub read_state: u8,
    pub write_state: u8,
    pub write_latch: u8,
    pub rw_mode: u8,
    pub mode: u8,
    pub bcd: u8,
    pub gate: u8,
    /// Time at which the count was loaded, in nanoseconds. It is ignored on restore, so a restored channel restarts its period,
    /// as under KVM.
    pub count_load_time: i64,
}

/// PIT state, matching KVM's `kvm_pit_state2`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PitState {
    /// State of the PIT's three counter channels.
    pub channels: [PitChannelState; 3],
    /// Bit 1 is set if the speaker is on. Other bits are preserved.
    pub flags: u32,
}

/// The programmable interval timer.
#[derive(Clone, Debug)]
pub struct Pit {
    state: PitState,
    /// When channel 0 interrupts next, in nanoseconds.
    fires: Option<u64>,
}

const HZ: u64 = 1_193_182;
const SPEAKER_ON: u32 = 2;
/// Values of `rw_mode`, `read_state` and `write_state`: the byte of the count to access next.
const LOW: u8 = 1;
const HIGH: u8 = 2;
const WORD_LOW: u8 = 3;
const WORD_HIGH: u8 = 4;
/// Mode of a channel that was never programmed.
const NO_MODE: u8 = 0xFF;

impl Default for Pit {
    fn default() -> Self {
        let channel = |gate| PitChannelState { count: 0x1_0000, mode: NO_MODE, gate, ..PitChannelState::default() };
        Self { state: PitState { channels: [channel(1), channel(1), channel(0)], flags: 0 }, fires: None }
    }
}

impl Pit {
    /// I/O ports: the three channels, the control word and the speaker.
    pub const PORTS: [u16; 5] = [0x40, 0x41, 0x42, 0x43, 0x61];

    /// Returns the time of the next interrupt, in nanoseconds.
    #[must_use]
    pub fn next_event(&self) -> Option<u64> {
        self.fires
    }

    /// Returns whether channel 0 has fired since the last call. Missed periods are coalesced into one interrupt.
    pub fn advance(&mut self, now: u64) -> bool {
        if self.fires.is_none_or(|due| due > now) {
            return false;
        }
        let channel = &self.state.channels[0];
        self.fires = channel.is_periodic().then(|| channel.end_of_period(now));
        true
    }

    /// Reads a port of [`PORTS`](Self::PORTS).
    pub fn read(&mut self, port: u16, now: u64) -> u8 {
        match port {
            0x40..=0x42 => self.state.channels[usize::from(port - 0x40)].read(now),
            0x61 => {
                let channel = &self.state.channels[2];
                let speaker = u8::from(self.state.flags & SPEAKER_ON != 0) << 1;
                // Bit 4 toggles with the DRAM refresh, about every 15 us.
                let refresh = u8::from(now >> 14 & 1 == 1) << 4;
                u8::from(channel.gate != 0) | speaker | refresh | u8::from(channel.output(now)) << 5
            }
            _ => 0,
        }
    }

    /// Writes a port of [`PORTS`](Self::PORTS).
    pub fn write(&mut self, port: u16, value: u8, now: u64) {
        match port {
            0x40..=0x42 => {
                let index = usize::from(port - 0x40);
                if self.state.channels[index].write(value, now) && index == 0 {
                    self.arm(now);
                }
            }
            0x43 => self.write_control(value, now),
            0x61 => {
                self.state.flags = self.state.flags & !SPEAKER_ON | if value & 2 != 0 { SPEAKER_ON } else { 0 };
                self.state.channels[2].set_gate(value & 1, now);
            }
            _ => {}
        }
    }

    /// Returns the PIT's state.
    #[must_use]
    pub fn save(&self) -> PitState {
        self.state
    }

    /// Restores a saved state, with each channel at the start of its period.
    pub fn restore(&mut self, state: &PitState, now: u64) {
        self.state = *state;
        for channel in &mut self.state.channels {
            channel.load(channel.count, now);
        }
        self.arm(now);
    }

    /// Schedules the interrupt after channel 0 has been loaded.
    fn arm(&mut self, now: u64) {
        let channel = &self.state.channels[0];
        self.fires = matches!(channel.mode, 0 | 2 | 3 | 4).then(|| channel.end_of_period(now));
    }

    fn write_control(&mut self, value: u8, now: u64) {
        let index = usize::from(value >> 6);
        let access = value >> 4 & 3;
        if index == 3 {
            // Read-back command: bits 1 to 3 select channels; a clear bit 5 latches the count, a clear bit 4 the status.
            for (bit, channel) in [2, 4, 8].into_iter().zip(&mut self.state.channels) {
                if value & bit == 0 {
                    continue;
                }
                if value & 0x20 == 0 {
                    channel.latch_count(now);
                }
                if value & 0x10 == 0 {
                    channel.latch_status(now);
                }
            }
            return;
        }
        let channel = &mut self.state.channels[index];
        if access == 0 {
            return channel.latch_count(now);
        }
        let mode = value >> 1 & 7;
        channel.rw_mode = access;
        channel.read_state = access;
        channel.write_state = access;
        // Modes 6 and 7 are aliases of 2 and 3.
        channel.mode = if mode > 5 { mode - 4 } else { mode };
        channel.bcd = value & 1;
        if index == 0 {
            // The channel stops until a new count is written.
            self.fires = None;
        }
    }
}

impl PitChannelState {
    fn is_periodic(&self) -> bool {
        matches!(self.mode, 2 | 3)
    }

    /// Returns the channel's period in ticks: its loaded count, clamped to the valid range in case a saved state is corrupt.
    fn period(&self) -> u64 {
        u64::from(self.count).clamp(1, 0x1_0000)
    }

    /// Returns the ticks since the channel was loaded.
    fn elapsed(&self, now: u64) -> u64 {
        let nanoseconds = now.saturating_sub(u64::try_from(self.count_load_time).unwrap_or(0));
        u64::try_from(u128::from(nanoseconds) * u128::from(HZ) / 1_000_000_000).unwrap_or(u64::MAX)
    }

    /// Returns the end of the period that contains `now`.
    fn end_of_period(&self, now: u64) -> u64 {
        let ticks = (u128::from(self.elapsed(now) / self.period()) + 1) * u128::from(self.period());
        let nanoseconds = u64::try_from((ticks * 1_000_000_000).div_ceil(u128::from(HZ))).unwrap_or(u64::MAX);
        u64::try_from(self.count_load_time).unwrap_or(0).saturating_add(nanoseconds)
    }

    fn load(&mut self, count: u32, now: u64) {
        self.count = if count == 0 { 0x1_0000 } else { count };
        self.count_load_time = i64::try_from(now).unwrap_or(i64::MAX);
    }

    fn current(&self, now: u64) -> u16 {
        let (elapsed, period) = (self.elapsed(now), self.period());
        let count = match self.mode {
            2 => period - elapsed % period,
            // Mode 3 counts down by two, twice per period.
            3 => period - 2 * elapsed % period,
            _ => period.wrapping_sub(elapsed),
        };
        let [low, high, ..] = count.to_le_bytes();
        u16::from_le_bytes([low, high])
    }

    fn output(&self, now: u64) -> bool {
        let (elapsed, period) = (self.elapsed(now), self.period());
        match self.mode {
            0 => elapsed >= period,
            1 => elapsed < period,
            2 => elapsed % period != period - 1,
            3 => elapsed % period < period.div_ceil(2),
            _ => elapsed != period,
        }
    }

    /// Sets the gate. A rising edge restarts the count in modes 1, 2, 3 and 5.
    fn set_gate(&mut self, gate: u8, now: u64) {
        if gate > self.gate && matches!(self.mode, 1 | 2 | 3 | 5) {
            self.load(self.count, now);
        }
        self.gate = gate;
    }

    fn latch_count(&mut self, now: u64) {
        if self.count_latched == 0 {
            self.latched_count = self.current(now);
            self.count_latched = self.rw_mode;
        }
    }

    fn latch_status(&mut self, now: u64) {
        if self.status_latched == 0 {
            self.status = u8::from(self.output(now)) << 7 | (self.rw_mode & 3) << 4 | (self.mode & 7) << 1 | self.bcd & 1;
            self.status_latched = 1;
        }
    }

    fn read(&mut self, now: u64) -> u8 {
        if self.status_latched != 0 {
            self.status_latched = 0;
            return self.status;
        }
        let [low, high] = self.latched_count.to_le_bytes();
        match self.count_latched {
            0 => {}
            WORD_LOW => {
                self.count_latched = HIGH;
                return low;
            }
            latched => {
                self.count_latched = 0;
                return if latched == HIGH { high } else { low };
            }
        }
        let [low, high] = self.current(now).to_le_bytes();
        match self.read_state {
            HIGH => high,
            WORD_LOW => {
                self.read_state = WORD_HIGH;
                low
            }
            WORD_HIGH => {
                self.read_state = WORD_LOW;
                high
            }
            _ => low,
        }
    }

    /// Writes one byte of a new count. Returns whether the count is now complete and has been loaded into the channel.
    fn write(&mut self, value: u8, now: u64) -> bool {
        let count = match self.write_state {
            LOW => u32::from(value),
            HIGH => u32::from(value) << 8,
            WORD_LOW => {
                self.write_latch = value;
                self.write_state = WORD_HIGH;
                return false;
            }
            WORD_HIGH => {
                self.write_state = WORD_LOW;
                u32::from(value) << 8 | u32::from(self.write_latch)
            }
            _ => return false,
        };
        self.load(count, now);
        true
    }
}
