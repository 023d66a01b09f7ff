{ event, context }: { statusCode = 200; body = "Hello, ${event.name or "world"}"; }
