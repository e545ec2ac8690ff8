// Reseeds the random number generators of Node.js in a fork. The main process calls these functions. Every other program
// preloads this file through NODE_OPTIONS, and gets SIGURG in each fork. That may be an old Node.js, so the syntax is old too.
'use strict';

const fs = require('fs');
const path = require('path');

// Node.js caches random bytes for this many calls of randomUUID and randomInt.
const CACHED_UUIDS = 128;
const CACHED_INTEGERS = 1024;

// V8's generator cannot be reseeded, so Math.random is replaced by sfc32 before any module can keep a reference to it.
const state = Uint32Array.from({ length: 4 }, () => Math.random() * 2 ** 32);

function nextWord() {
  const word = (state[0] + state[1] + state[3]++) >>> 0;
  state[0] = state[1] ^ (state[1] >>> 9);
  state[1] = state[2] + (state[2] << 3);
  state[2] = ((state[2] << 21) | (state[2] >>> 11)) + word;
  return word;
}

Math.random = function random() {
  return ((nextWord() >>> 5) * 2 ** 26 + (nextWord() >>> 6)) / 2 ** 53;
};

/** @param {Buffer} seed */
function reseedMathRandom(seed) {
  state.forEach((_, at) => (state[at] = seed.readUInt32LE(4 * at)));
}

function reseedCrypto() {
  // Loading this module at the top would delay the start of every program.
  const crypto = require('crypto');
  process.dlopen({ exports: {} }, path.join(__dirname, 'reseed.node'));
  if (!crypto.randomUUID) return;
  for (let i = 0; i < CACHED_UUIDS; i++) crypto.randomUUID();
  for (let i = 0; i < CACHED_INTEGERS; i++) crypto.randomInt(2);
}

/** @returns {string} */
function kernelSeed() {
  const [seed, fd] = [Buffer.alloc(32), fs.openSync('/dev/urandom', 'r')];
  fs.readSync(fd, seed);
  fs.closeSync(fd);
  return seed.toString('hex');
}

module.exports = { kernelSeed, reseedCrypto, reseedMathRandom };

if (!require.main) {
  process.on('SIGURG', () => {
    try {
      reseedMathRandom(Buffer.from(kernelSeed(), 'hex'));
      reseedCrypto();
    } catch (error) {
      console.error(`farfork: cannot reseed the random number generators: ${error}`);
    }
  });
}
