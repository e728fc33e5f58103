// Who is served, what a view and the client's roots leave of the volume, and what a write preserves.
scenario(async () => {
  const at = (path) => `${VOLUME}/${path}`;
  for (const dir of ['app/src', 'app-secret', 'docs']) fs.mkdirSync(at(dir), { recursive: true });
  for (const file of ['app/.env', 'app/src/a', 'app/shared', 'app-secret/key', 'docs/manual', 'docs/todo']) {
    fs.writeFileSync(at(file), file);
  }
  fs.symlinkSync('../app-secret/key', at('app/relative'));
  fs.symlinkSync(at('app-secret/key'), at('app/absolute'));
  owner('agent', 'add', 'fixer', '--write', at('app'), '--read', at('docs'), '--write', at('docs/todo'), '--hide', '.env');
  owner('user', 'add', 'bob');
  owner('grant', 'bob', 'editor', at('app/shared'));
  const token = owner('token', 'create', 'agent:fixer');

  assert.match(refusal(['mcp', ...LOCAL]), /never served/);
  assert.match(refusal(['mcp', ...LOCAL, '/app']), /never served/);
  refusal(['mcp', ...LOCAL, '--as', 'owner']);
  refusal(['mcp', ...LOCAL, '--as', 'bob'], { NEXUS_TOKEN: token });
  assert.match(refusal(['mcp', ...REMOTE, '/app-secret'], { NEXUS_TOKEN: token }), /cannot serve/);

  const agent = await connect(stdio(REMOTE, { NEXUS_TOKEN: token }));
  assert.equal(await agent.ok('list_directory', { path: '/' }), '[DIR] app\n[DIR] docs');
  for (const path of ['/app-secret/key', '/app/.env', '/app/relative', '/app/absolute']) {
    assert.match(await agent.fails('read_text_file', { path }), /^ENOENT/);
    await agent.fails('write_file', { path, content: 'x' });
  }
  assert.match(await agent.fails('write_file', { path: '/docs/manual', content: 'x' }), /^EACCES/);
  await agent.ok('write_file', { path: '/docs/todo', content: 'done' });
  assert.deepEqual(fs.readdirSync(at('app')), ['.env', 'absolute', 'relative', 'shared', 'src']);
  assert.deepEqual(['app/.env', 'docs/manual', 'docs/todo'].map((file) => fs.readFileSync(at(file), 'utf8')),
    ['app/.env', 'docs/manual', 'done']);

  // A grant on the file itself survives, and is enough to write it.
  await agent.ok('write_file', { path: '/app/shared', content: 'from the agent' });
  const bob = await connect(stdio(LOCAL, { NEXUS_TOKEN: owner('token', 'create', 'bob') }));
  await bob.ok('edit_file', { path: '/app/shared', edits: [{ oldText: 'the agent', newText: 'bob' }] });
  assert.equal(await agent.ok('read_text_file', { path: '/app/shared' }), 'from bob');

  const large = 'é\n'.repeat(1 << 20);
  await agent.ok('write_file', { path: '/app/large', content: large });
  assert.ok((await agent.ok('read_text_file', { path: '/app/large' })) === large);

  const reader = await connect(stdio([...LOCAL, '--as', 'fixer', '--read-only']));
  assert.match(await reader.fails('write_file', { path: '/app/new', content: '' }), /read-only/);

  for (const transport of [stdio([...LOCAL, '--as', 'fixer', '/app']), http(await listen([...LOCAL, '/app']), token)]) {
    let roots = [at('app/src')];
    const client = await connect(transport, () => roots);
    await client.fails('read_text_file', { path: '/app/shared' });
    assert.equal(await client.ok('read_text_file', { path: 'a' }), 'app/src/a');
    const changes = [[['/elsewhere'], '/app/src'], [['/', '/app-secret'], '/app'], [['/docs'], ''], [['/app/src'], '/app/src']];
    for (const [announced, allowed] of changes) {
      roots = announced;
      await client.sendRootsListChanged();
      assert.equal(await client.ok('list_allowed_directories'), `Allowed directories:\n${allowed}`);
      await client.fails('read_text_file', { path: '/docs/manual' });
    }
  }

  owner('agent', 'suspend', 'fixer');
  await agent.fails('read_text_file', { path: '/app/shared' });
});
