// An agent's snapshots and log, and what stays closed to it.
scenario(async () => {
  owner('agent', 'add', 'setup', '--write', '/');
  const setup = await connect(stdio([...LOCAL, '--as', 'setup']));
  for (const path of ['/app/src', '/other']) await setup.ok('create_directory', { path });
  await setup.ok('write_file', { path: '/app/src/a', content: 'old\n' });
  await setup.ok('snapshot', { path: '/app', name: 'earlier' });
  owner('agent', 'add', 'fixer', '--write', '/app');
  owner('agent', 'add', 'reader', '--read', '/app');
  owner('agent', 'add', 'hidden', '--write', '/app', '--hide', '.env');
  const env = { NEXUS_TOKEN: owner('token', 'create', 'agent:fixer') };
  const agent = await connect(stdio(REMOTE, env));

  await agent.ok('snapshot', { path: '/app', name: 'start' });
  for (const path of ['/', '/other']) await agent.fails('snapshot', { path });
  assert.match(await agent.ok('list_snapshots'), /^start\t\S+\t\/app$/);
  await agent.ok('write_file', { path: '/app/src/a', content: 'new\n' });
  await agent.ok('write_file', { path: '/app/b', content: 'b\n' });
  assert.match(await agent.ok('diff', { name: 'start', path: '/app/src' }), /^diff --git a\/src\/a [^]*\n-old\n\+new\n$/);
  assert.equal(await agent.ok('diff', { name: 'start', namesOnly: true }), 'added\tb\nmodified\tsrc/a\n');
  await agent.ok('restore', { name: 'start', path: '/app/src/a' });
  assert.equal(await agent.ok('read_multiple_files', { paths: ['app/src/a', 'app/b'] }), 'app/src/a:\nold\n\n\n---\napp/b:\nb\n\n');
  await agent.ok('restore', { name: 'start' });
  assert.equal(await agent.ok('list_directory', { path: '/app' }), '[DIR] src');

  const events = (await agent.ok('log', { operations: ['rename'] })).split('\n').map((line) => JSON.parse(line));
  assert.deepEqual(events.map((event) => [event.principal, event.target]), [['agent:fixer', '/app/src/a'], ['agent:fixer', '/app/b']]);

  await agent.ok('write_file', { path: '/app/large', content: 'line\n'.repeat(1 << 20) });
  assert.match((await agent.ok('diff', { name: 'start' })).slice(-100), /Truncated/);

  // The daemon enforces the rule, whichever client asks.
  for (const words of [['diff'], ['snapshot', 'restore'], ['snapshot', 'rm']]) {
    assert.match(refusal([...REMOTE, ...words, 'agent:setup:earlier'], env), /needs the level operator/);
  }
  assert.match(refusal([...REMOTE, 'snapshot', 'ls'], env), /needs the level operator/);
  const reader = await connect(stdio([...LOCAL, '--as', 'reader']));
  await reader.ok('snapshot', { path: '/app', name: 'start' });
  await reader.fails('restore', { name: 'start' });
  await reader.ok('delete_snapshot', { name: 'start' });
  await (await connect(stdio([...LOCAL, '--as', 'hidden']))).fails('snapshot', { path: '/app' });

  for (let count = 1; count < 64; count++) await setup.ok('snapshot', { path: '/other', name: `${count}` });
  assert.match(await setup.fails('snapshot', { path: '/other' }), /64 snapshots/);
  await setup.ok('delete_snapshot', { name: '1' });
  await setup.ok('snapshot', { path: '/other' });

  // Nobody inherits the snapshots of a removed agent.
  await reader.ok('snapshot', { path: '/app', name: 'left' });
  owner('agent', 'rm', 'reader');
  assert.match(refusal([...REMOTE, 'agent', 'add', 'reader', '--read', '/app'], env), /still has snapshots/);
});
