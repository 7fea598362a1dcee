<?php
// Builds a Symfony transport from Laravel's settings, as Laravel does.
use Symfony\Component\Mailer\Transport\Dsn;
use Symfony\Component\Mailer\Transport\Smtp\EsmtpTransportFactory;
use Symfony\Component\Mime\Email;

require '/usr/share/php/Symfony/Component/Mailer/autoload.php';

$env = parse_ini_file('settings.ini', false, INI_SCANNER_RAW);
$scheme = $env['MAIL_SCHEME'] ?? ($env['MAIL_PORT'] == 465 ? 'smtps' : 'smtp');
$dsn = new Dsn($scheme, $env['MAIL_HOST'], $env['MAIL_USERNAME'], $env['MAIL_PASSWORD'], (int) $env['MAIL_PORT']);
$message = (new Email())->from($env['MAIL_FROM_ADDRESS'])->to('bob@example.com')->subject('settings')->text('Hello');
(new EsmtpTransportFactory())->create($dsn)->send($message);
