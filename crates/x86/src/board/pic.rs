//! The two cascaded legacy PICs (Intel 8259A).

/// State of one PIC, matching KVM's `kvm_pic_state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of KVM's struct")]
pub struct PicState {
    pub last_irr: u8,
    pub irr: u8,
    pub imr: u8,
    pub isr: u8,
    pub priority_add: u8,
    pub irq_base: u8,
    pub read_reg_select: u8,
    pub poll: u8,
    pub special_mask: u8,
    pub init_state: u8,
    pub auto_eoi: u8,
    pub rotate_on_auto_eoi: u8,
    pub special_fully_nested_mode: u8,
    pub init4: u8,
    pub elcr: u8,
    pub elcr_mask: u8,
}

/// The master and slave PIC.
#[derive(Clone, Debug)]
pub struct Pics {
    chips: [PicState; 2],
}

/// The master's input line to which the slave is connected.
const CASCADE: u8 = 2;

impl Default for Pics {
    fn default() -> Self {
        // Lines 0, 1, 2, 8 and 13 are always edge-triggered.
        let chip = |elcr_mask| PicState { elcr_mask, ..PicState::default() };
        Self { chips: [chip(0xF8), chip(0xDE)] }
    }
}

impl Pics {
    /// I/O ports of both PICs.
    pub const PORTS: [u16; 6] = [0x20, 0x21, 0xA0, 0xA1, 0x4D0, 0x4D1];

    /// Raises or lowers one of 16 lines.
    pub fn set_line(&mut self, line: u8, level: bool) {
        if let Some(chip) = self.chips.get_mut(usize::from(line / 8)) {
            chip.set_line(line % 8, level);
            self.cascade();
        }
    }

    /// Returns whether the interrupt output is asserted.
    #[must_use]
    pub fn output(&self) -> bool {
        self.chips[0].next(true).is_some()
    }

    /// Acknowledges the pending interrupt and returns its vector, or `None` if it was withdrawn.
    pub fn acknowledge(&mut self) -> Option<u8> {
        let line = self.chips[0].next(true)?;
        self.chips[0].take(line);
        if line != CASCADE {
            return Some(self.chips[0].irq_base.wrapping_add(line));
        }
        // If the slave has withdrawn its request, it reports a spurious interrupt on line 7, as the hardware does.
        let line = self.chips[1].next(false).inspect(|line| self.chips[1].take(*line)).unwrap_or(7);
        self.cascade();
        Some(self.chips[1].irq_base.wrapping_add(line))
    }

    /// Reads a port of [`PORTS`](Self::PORTS).
    pub fn read(&mut self, port: u16) -> u8 {
        let chip = usize::from(port == 0xA0 || port == 0xA1 || port == 0x4D1);
        let value = match port {
            0x4D0 | 0x4D1 => self.chips[chip].elcr,
            _ => self.chips[chip].read(port & 1 == 1, chip == 0),
        };
        self.cascade();
        value
    }

    /// Writes a port of [`PORTS`](Self::PORTS).
    pub fn write(&mut self, port: u16, value: u8) {
        let chip = &mut self.chips[usize::from(port == 0xA0 || port == 0xA1 || port == 0x4D1)];
        match port {
            0x4D0 | 0x4D1 => chip.elcr = value & chip.elcr_mask,
            _ if port & 1 == 1 => chip.write_data(value),
            _ => chip.write_command(value),
        }
        self.cascade();
    }

    /// Returns the state of the master and the slave.
    #[must_use]
    pub fn save(&self) -> [PicState; 2] {
        self.chips
    }

    /// Restores a saved state.
    pub fn restore(&mut self, state: &[PicState; 2]) {
        self.chips = *state;
        // Limit `priority_add` to 0..=7: it comes from an untrusted saved state and is added to line numbers.
        self.chips.iter_mut().for_each(|chip| chip.priority_add &= 7);
        self.cascade();
    }

    fn cascade(&mut self) {
        let level = u8::from(self.chips[1].next(false).is_some());
        let first = &mut self.chips[0];
        // The master follows the level of the slave's output, not its edges: the slave may request again before its previous
        // interrupt has ended.
        first.irr = first.irr & !(1 << CASCADE) | level << CASCADE;
    }
}

impl PicState {
    fn set_line(&mut self, line: u8, level: bool) {
        let bit = 1 << line;
        let is_edge = self.elcr & bit == 0;
        if !level {
            self.last_irr &= !bit;
            if !is_edge {
                self.irr &= !bit;
            }
            return;
        }
        if !is_edge || self.last_irr & bit == 0 {
            self.irr |= bit;
        }
        self.last_irr |= bit;
    }

    /// Returns the highest-priority line that may interrupt now.
    fn next(&self, is_first: bool) -> Option<u8> {
        let asking = self.rank(self.irr & !self.imr)?;
        let mut in_service = self.isr;
        if self.special_mask != 0 {
            in_service &= !self.imr;
        }
        if is_first && self.special_fully_nested_mode != 0 {
            in_service &= !(1 << CASCADE);
        }
        let is_higher = self.rank(in_service).is_none_or(|current| asking < current);
        is_higher.then(|| self.line_of(asking))
    }

    fn take(&mut self, line: u8) {
        let bit = 1 << line;
        if self.auto_eoi == 0 {
            self.isr |= bit;
        } else if self.rotate_on_auto_eoi != 0 {
            self.priority_add = (line + 1) & 7;
        }
        if self.elcr & bit == 0 {
            self.irr &= !bit;
        }
    }

    /// Returns the rank of the highest-priority line in the bitmap `lines`. Rank 0 is the highest priority.
    fn rank(&self, lines: u8) -> Option<u8> {
        (0..8).find(|rank| lines >> self.line_of(*rank) & 1 == 1)
    }

    fn line_of(&self, rank: u8) -> u8 {
        rank.wrapping_add(self.priority_add) & 7
    }

    fn read(&mut self, is_data: bool, is_first: bool) -> u8 {
        if self.poll != 0 {
            self.poll = 0;
            return self.next(is_first).map_or(0, |line| {
                self.take(line);
                0x80 | line
            });
        }
        match (is_data, self.read_reg_select) {
            (true, _) => self.imr,
            (false, 0) => self.irr,
            (false, _) => self.isr,
        }
    }

    fn write_command(&mut self, value: u8) {
        if value & 0x10 != 0 {
            // ICW1 resets edge detection, so lines that are high can trigger again.
            *self = Self {
                irr: self.irr & self.elcr,
                irq_base: self.irq_base,
                elcr: self.elcr,
                elcr_mask: self.elcr_mask,
                init4: value & 1,
                init_state: 1,
                ..Self::default()
            };
        } else if value & 0x08 != 0 {
            // This write is OCW3 (operation command word 3).
            if value & 0x04 != 0 {
                self.poll = 1;
            }
            if value & 0x02 != 0 {
                self.read_reg_select = value & 1;
            }
            if value & 0x40 != 0 {
                self.special_mask = value >> 5 & 1;
            }
        } else {
            self.write_end(value);
        }
    }

    /// Handles OCW2: EOI and priority rotation.
    fn write_end(&mut self, value: u8) {
        let named = value & 7;
        match value >> 5 {
            command @ (0 | 4) => self.rotate_on_auto_eoi = command >> 2,
            command @ (1 | 5) => {
                if let Some(rank) = self.rank(self.isr) {
                    let line = self.line_of(rank);
                    self.isr &= !(1 << line);
                    if command == 5 {
                        self.priority_add = (line + 1) & 7;
                    }
                }
            }
            3 => self.isr &= !(1 << named),
            6 => self.priority_add = (named + 1) & 7,
            7 => {
                self.isr &= !(1 << named);
                self.priority_add = (named + 1) & 7;
            }
            _ => {}
        }
    }

    fn write_data(&mut self, value: u8) {
        match self.init_state {
            1 => {
                self.irq_base = value & 0xF8;
                self.init_state = 2;
            }
            // Ignore ICW3: the cascade wiring is fixed.
            2 => self.init_state = if self.init4 == 0 { 0 } else { 3 },
            3 => {
                self.special_fully_nested_mode = value >> 4 & 1;
                self.auto_eoi = value >> 1 & 1;
                self.init_state = 0;
            }
            _ => self.imr = value,
        }
    }
}
