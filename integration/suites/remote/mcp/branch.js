scenario(async () => {
  fs.mkdirSync(`${VOLUME}/app`);
  fs.writeFileSync(`${VOLUME}/app/notes`, 'old');
  owner('branch', 'create', `${VOLUME}/app`, 'task');
  owner('snapshot', 'create', `${VOLUME}/app`, 'before');
  const NEXUS_TOKEN = owner('token', 'create', 'agent:worker', '--branch', 'task');

  const client = await connect(stdio(REMOTE, { NEXUS_TOKEN }));
  await client.ok('write_file', { path: '/notes', content: 'new' });
  assert.equal(await client.ok('read_text_file', { path: '/notes' }), 'new');
  assert.equal(fs.readFileSync(`${VOLUME}/app/notes`, 'utf8'), 'old');
  assert.match(owner('diff', 'task'), /\+new/);
  assert.match(await client.fails('list_snapshots'), /does not work in branch task/);

  const reader = await connect(stdio([...LOCAL, '--as', 'agent:worker', '--snapshot', 'before']));
  assert.equal(await reader.ok('read_text_file', { path: '/notes' }), 'old');
  assert.ok(!reader.tools.some((tool) => tool.name === 'write_file'));
  assert.match(refusal(['mcp', ...REMOTE, '--snapshot', 'before'], { NEXUS_TOKEN }), /only branch task/);
});
