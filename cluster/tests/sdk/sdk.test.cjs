// Tests E2B's JavaScript SDKs against the cluster that `cluster/tests/node/cluster/sdks.rs` describes in the environment.
const assert = require('node:assert/strict')
const { test } = require('node:test')
const { setTimeout: sleep } = require('node:timers/promises')
const { Sandbox } = require('e2b')
const interpreter = require('@e2b/code-interpreter')

// Without this variable the SDKs would connect to E2B's own service.
assert.ok(process.env.E2B_API_URL)

function inSandbox(name, body, kind = Sandbox, metadata = {}) {
  test(name, { timeout: 300_000 }, async () => {
    const box = await kind.create({ metadata: { name, ...metadata }, envs: { A: 'of all' } })
    try {
      await body(box)
    } finally {
      await box.kill()
    }
  })
}

async function eventually(condition) {
  for (let left = 1200; !(await condition()); left--) {
    assert.ok(left > 0)
    await sleep(100)
  }
}

inSandbox('commands and terminals', async (box) => {
  let seen = ''
  const cat = await box.commands.run('echo $A; cat', { background: true, stdin: true, onStdout: (text) => void (seen += text) })
  await eventually(() => seen === 'of all\n')
  await box.commands.sendStdin(cat.pid, 'ü')
  await box.commands.closeStdin(cat.pid)
  assert.equal((await cat.wait()).stdout, 'of all\nü')
  await assert.rejects(box.commands.run('exit 7'), { exitCode: 7 })
  await assert.rejects(box.commands.run('sleep 600', { timeoutMs: 1000 }), { name: 'TimeoutError' })
  const terminal = await box.pty.create({ rows: 30, cols: 101, onData: (bytes) => void (seen += Buffer.from(bytes)) })
  await box.pty.sendInput(terminal.pid, Buffer.from('stty size; exit\n'))
  await terminal.wait()
  assert.match(seen, /30 101/)
})

inSandbox('streamed input arrives before its stream ends', async (box) => {
  let seen = ''
  const cat = await box.commands.run('cat', { background: true, stdin: true, onStdout: (text) => void (seen += text) })
  const input = box.commands.streamInput(cat.pid)

  await input.send('one')
  await eventually(() => seen === 'one')
  await input.send(' two')
  await input.close()

  await box.commands.closeStdin(cat.pid)
  assert.equal((await cat.wait()).stdout, 'one two')
})

inSandbox('files, watch and signed URLs', async (box) => {
  const events = []
  await box.files.makeDir('d')
  const watcher = await box.files.watchDir('d', (event) => void events.push(`${event.type} ${event.name}`))
  await box.files.write([{ path: 'd/a', data: 'one' }, { path: 'd/ü', data: 'two' }])
  await eventually(() => events.includes('write ü'))
  await watcher.stop()
  assert.deepEqual((await box.files.list('d')).map((entry) => [entry.name, entry.size]), [['a', 3], ['ü', 3]])
  assert.equal(await box.files.read('d/ü'), 'two')
  assert.equal(await (await fetch(await box.downloadUrl('d/a', { useSignatureExpiration: 600 }))).text(), 'one')
  assert.equal((await fetch(await box.downloadUrl('d/a', { useSignatureExpiration: -5 }))).status, 401)
})

inSandbox('metadata & timeouts', async (box) => {
  const listed = await Sandbox.list({ query: { metadata: { name: 'metadata & timeouts' } } }).nextItems()
  assert.deepEqual(listed.map((info) => info.sandboxId), [box.sandboxId])
  await box.setTimeout(1000)
  await eventually(async () => !(await box.isRunning()))
})

inSandbox('a program continues in a fork, in a snapshot and after a pause', async (box) => {
  const program = await box.commands.run('read n; echo $((n + 40))', { background: true, stdin: true, timeoutMs: 0 })
  await program.disconnect()
  const { snapshotId } = await box.createSnapshot()
  const copies = [...(await box.fork()), await Sandbox.create(snapshotId)]
  await box.pause()
  assert.equal((await box.getInfo()).state, 'paused')
  for (const [more, one] of [...copies, await Sandbox.connect(box.sandboxId)].entries()) {
    const again = await one.commands.connect(program.pid)
    await one.commands.sendStdin(program.pid, `${more}\n`)
    assert.equal((await again.wait()).stdout, `${40 + more}\n`)
    await one.kill()
  }
  assert.ok(await Sandbox.deleteSnapshot(snapshotId))
}, Sandbox, { allow_variables: 'true' })

inSandbox('a program with the variables of its sandbox prevents a snapshot', async (box) => {
  const program = await box.commands.run('sleep 999', { background: true, timeoutMs: 0 })
  await program.disconnect()
  await assert.rejects(box.createSnapshot(), /holds A/)
})

inSandbox('code', async (box) => {
  await box.runCode('x = 6')
  assert.equal((await box.runCode('x * 7')).text, '42')
  assert.equal((await box.runCode('y')).error.name, 'NameError')
}, interpreter.Sandbox)
