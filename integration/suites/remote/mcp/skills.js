// An agent's skills, through the skills extension, as resources, and through the file tools.
scenario(async () => {
  const { ResultSchema } = require('@modelcontextprotocol/sdk/types.js');
  const add = (name, main, ...flags) => {
    fs.mkdirSync(`${name}/assets`, { recursive: true });
    fs.writeFileSync(`${name}/${main}`, `---\nname: ${name}\ndescription: About ${name}\nmetadata:\n  by: us\n---\nSteps.\n`);
    fs.writeFileSync(`${name}/assets/a #1.bin`, Buffer.from([0xff, 0]));
    owner('skill', 'add', name, ...flags);
  };
  owner('agent', 'add', 'clerk', '--write', '/');
  owner('user', 'add', 'bob');
  const agent = await connect(stdio(REMOTE, { NEXUS_TOKEN: owner('token', 'create', 'agent:clerk') }));
  const ask = (method, params) => agent.request({ method, params }, ResultSchema);
  assert.ok(agent.getServerCapabilities().extensions['io.modelcontextprotocol/skills']);
  assert.deepEqual((await agent.listResources()).resources, []);

  add('claims', 'SKILL.md', '--approve', '--system');
  add('données', 'skill.md', '--approve');
  add('draft', 'SKILL.md');
  const { resources } = await agent.listResources();
  assert.deepEqual(resources.map(({ uri, description }) => [uri, description]),
    [['skill://claims/SKILL.md', 'About claims'], ['skill://donn%C3%A9es/SKILL.md', 'About données']]);
  const { skills } = await ask('skills/list', {});
  assert.deepEqual(skills.map((skill) => skill.resources.length), [2, 2]);
  assert.deepEqual(skills[0].frontmatter, { name: 'claims', description: 'About claims', metadata: { by: 'us' } });
  assert.deepEqual((await ask('skills/get', { uri: skills[1].uri })).skill, skills[1]);
  for (const { uri, digest, size } of skills.flatMap((skill) => skill.resources)) {
    const [{ text, blob }] = (await agent.readResource({ uri })).contents;
    const bytes = text === undefined ? Buffer.from(blob, 'base64') : Buffer.from(text);
    assert.deepEqual([`sha256:${require('node:crypto').createHash('sha256').update(bytes).digest('hex')}`, bytes.length], [digest, size]);
  }
  for (const uri of ['skill://draft/SKILL.md', 'skill://claims/../draft/SKILL.md', 'skill://claims', 'file:///claims/SKILL.md']) {
    await assert.rejects(agent.readResource({ uri }), /not found/);
  }
  await assert.rejects(ask('skills/get', { uri: 'skill://draft/SKILL.md' }), /not found/);

  const path = '/.agents/skills/claims/SKILL.md';
  assert.equal(await agent.ok('list_directory', { path: '/.agents/skills' }), '[DIR] claims\n[DIR] données');
  assert.equal(await agent.ok('read_text_file', { path }), fs.readFileSync('claims/SKILL.md', 'utf8'));
  assert.equal(await agent.ok('search_files', { path: '/', pattern: '**/SKILL.md' }), path);
  await agent.fails('write_file', { path, content: 'x' });
  assert.match(await agent.fails('move_file', { source: '/.agents', destination: '/moved' }), /^EROFS/);

  const user = await connect(stdio([...LOCAL, '--as', 'bob']));
  assert.deepEqual((await user.listResources()).resources, []);
  owner('skill', 'rm', 'claims');
  await assert.rejects(agent.readResource({ uri: resources[0].uri }), /not found/);
  assert.match(await agent.fails('read_text_file', { path }), /^ENOENT/);
});
